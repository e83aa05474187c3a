//! A request that knows how to decode its response.

use std::pin::Pin;

use bytes::Bytes;
use http::{HeaderValue, Method, Response};
use hyper::body::Incoming;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    Client, Error, StreamingBody,
    client::{json, without_query},
    filters,
};

/// A request whose response is a `T`, or is ignored if there is no `T`. Await it to send it.
///
/// It doesn't implement `Debug`, because its body can contain secrets.
#[must_use = "a request isn't sent until it is awaited"]
pub struct Request<'a, T = ()> {
    client: &'a Client,
    method: Method,
    pub(crate) path: String,
    body: Option<Result<Bytes, Error>>,
    credentials: Option<HeaderValue>,
    decode: Decode<T>,
}

type Decode<T> = fn(&[u8]) -> serde_json::Result<T>;

impl Client {
    /// Returns a GET request for a Docker route that has no method of its own.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Request<'_, T> {
        self.request(Method::GET, path.to_owned()).returning()
    }

    /// Returns a POST request for a Docker route that has no method of its own.
    pub fn post(&self, path: &str, body: &impl Serialize) -> Request<'_> {
        self.request(Method::POST, path.to_owned()).json(body)
    }

    pub(crate) fn request(&self, method: Method, path: String) -> Request<'_> {
        Request {
            client: self,
            method,
            path,
            body: None,
            credentials: None,
            decode: |_| Ok(()),
        }
    }
}

impl<'a, T> Request<'a, T> {
    /// Appends query parameters, which must already be encoded. An empty string adds nothing.
    pub fn query(mut self, query: &str) -> Self {
        if !query.is_empty() {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{query}", self.path);
        }
        self
    }

    /// Adds the `filters` parameter. Multiple values for a key are alternatives.
    pub fn filters(self, pairs: &[(&str, &[&str])]) -> Self {
        self.query(&filters(pairs))
    }

    /// Adds registry credentials.
    pub fn credentials(mut self, credentials: Option<HeaderValue>) -> Self {
        self.credentials = credentials;
        self
    }

    /// Sets a body that isn't one JSON value.
    pub fn text(mut self, body: String) -> Self {
        self.body = Some(Ok(body.into()));
        self
    }

    pub(crate) fn json<B: Serialize>(mut self, body: &B) -> Self {
        self.body = Some(json(body));
        self
    }

    /// Keeps the response as JSON, including the fields that `T` doesn't have.
    pub fn raw(self) -> Request<'a, Value> {
        self.returning()
    }

    /// Ignores the response, which a dry run may not have.
    pub fn ignore(self) -> Request<'a> {
        self.decoding(|_| Ok(()))
    }

    /// Returns `None` if the response has no body, or if this is a dry run that the daemon doesn't
    /// support for this change.
    pub fn optional(self) -> Request<'a, Option<T>>
    where
        T: DeserializeOwned,
    {
        self.decoding(|response| match response {
            [] => Ok(None),
            json => serde_json::from_slice(json),
        })
    }

    /// Decodes the response as a `U`.
    pub fn returning<U: DeserializeOwned>(self) -> Request<'a, U> {
        self.decoding(|response| serde_json::from_slice(response))
    }

    fn decoding<U>(self, decode: Decode<U>) -> Request<'a, U> {
        Request {
            client: self.client,
            method: self.method,
            path: self.path,
            body: self.body,
            credentials: self.credentials,
            decode,
        }
    }

    /// Sends the request without a response timeout, and leaves the response's body unread.
    pub async fn stream(self) -> Result<Response<Incoming>, Error> {
        let (client, body) = (self.client, self.body.transpose()?);
        let response = client.send(self.method, &self.path, body, self.credentials);
        client.successful(&self.path, response.await?).await
    }

    /// Sends the request with a streamed body, and without a response timeout.
    pub async fn upload(self, body: StreamingBody) -> Result<T, Error> {
        let (client, path) = (self.client, &self.path);
        let request = http::Request::builder().method(self.method).uri(path);
        let response = client.send_request(request, path, body).await?;
        let body = client.successful(path, response).await?.into_body();
        parse(self.decode, path, &client.collect_body(body).await?)
    }
}

impl<'a, T: 'a> IntoFuture for Request<'a, T> {
    type Output = Result<T, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (client, body) = (self.client, self.body.transpose()?);
            let response = client.call(self.method, &self.path, body, self.credentials);
            parse(self.decode, &self.path, &response.await?)
        })
    }
}

fn parse<T>(decode: Decode<T>, path: &str, response: &[u8]) -> Result<T, Error> {
    decode(response).map_err(|error| Error::InvalidResponse(without_query(path), error))
}
