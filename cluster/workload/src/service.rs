//! The five calls of the SPIFFE Workload API, and their error codes.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::stream;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use prost_types::{ListValue, Struct, value::Kind};
use ring::digest::{SHA256, digest};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::debug;
use waxseal_ca::{
    Clock,
    service::{Bundle, SpiffeId, Svid},
};
use zeroize::Zeroizing;

use crate::{
    grpc::{self, Response},
    proto,
    tokens::{TokenCache, TokenError, TokenSigner},
};

/// The metadata key that every call must set to `true`. A program that is tricked into forwarding a
/// request to the socket is unlikely to add it (SPIFFE Workload Endpoint, section 3).
const SECURITY_HEADER: &str = "workload.spiffe.io";

/// The identity that a task currently holds.
#[derive(Clone)]
pub struct Held {
    /// The task's private key and certificate chain.
    pub svid: Arc<Svid>,
    /// The roots and token keys that the task trusts.
    pub bundle: Arc<Bundle>,
}

/// The state that an endpoint's connections share.
pub(crate) struct Service {
    held: watch::Receiver<Held>,
    tokens: TokenCache,
    clock: Arc<dyn Clock>,
    /// Canceled when the endpoint is dropped.
    pub(crate) stopped: CancellationToken,
    /// Each open stream holds another reference.
    pub(crate) streams: Arc<()>,
}

impl Service {
    pub(crate) fn new(
        held: watch::Receiver<Held>,
        signer: Arc<dyn TokenSigner>,
        clock: Arc<dyn Clock>,
        stopped: CancellationToken,
    ) -> Service {
        Service {
            held,
            tokens: TokenCache::new(signer, Arc::clone(&clock)),
            clock,
            stopped,
            streams: Arc::default(),
        }
    }

    pub(crate) async fn respond(&self, request: Request<Incoming>) -> Response {
        if request.method() != Method::POST {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
            return response;
        }
        // The box is freed when the response begins, so an open stream stays small.
        let call = Box::pin(self.call(request));
        let outcome = self.stopped.run_until_cancelled(call).await;
        outcome
            .unwrap_or_else(|| Err(stopping()))
            .unwrap_or_else(Status::into_http)
    }

    async fn call(&self, request: Request<Incoming>) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        // Read the body before rejecting a call. Otherwise, the stream is reset, and some clients
        // report the reset instead of the status.
        let body = grpc::read(body).await;
        if !head.headers.get_all(SECURITY_HEADER).iter().eq(["true"]) {
            return Err(Status::invalid_argument(format!(
                "the request must have the metadata `{SECURITY_HEADER}: true`"
            )));
        }
        let body = body?;
        match head.uri.path().strip_prefix("/SpiffeWorkloadAPI/") {
            Some("FetchX509SVID") => Ok(self.watch(grpc::decode(&body)?, x509_svid)),
            Some("FetchX509Bundles") => Ok(self.watch(grpc::decode(&body)?, x509_bundles)),
            Some("FetchJWTBundles") => Ok(self.watch(grpc::decode(&body)?, jwt_bundles)),
            Some("FetchJWTSVID") => self.fetch_token(grpc::decode(&body)?).await,
            Some("ValidateJWTSVID") => self.validate_token(&grpc::decode(&body)?),
            _ => Err(Status::unimplemented(
                "only the X.509 and JWT calls of the SPIFFE Workload API are supported",
            )),
        }
    }

    /// Streams a message immediately, and again whenever it changes.
    fn watch(&self, _: proto::StreamRequest, message: fn(&Held) -> Bytes) -> Response {
        let open = Arc::clone(&self.streams);
        let state = (self.held.clone(), self.stopped.clone(), Vec::new(), open);
        let messages = stream::unfold(state, move |(mut held, stopped, sent, open)| async move {
            while !stopped.is_cancelled() {
                let current = held.borrow_and_update().clone();
                // Compare digests, so that the stream doesn't keep a copy of the key.
                let bytes = message(&current);
                let hash = digest(&SHA256, &bytes).as_ref().to_vec();
                if hash != sent {
                    return Some((bytes, (held, stopped, hash, open)));
                }
                drop((current, bytes));
                if stopped.run_until_cancelled(held.changed()).await?.is_err() {
                    // The sender is gone. The last message is still valid, so keep the stream open.
                    stopped.cancelled().await;
                }
            }
            None
        });
        grpc::streaming(messages, stopping())
    }

    async fn fetch_token(&self, request: proto::JwtSvidRequest) -> Result<Response, Status> {
        if request.audience.is_empty() || request.audience.iter().any(String::is_empty) {
            return Err(Status::invalid_argument(
                "the request needs at least one audience, and no audience can be empty",
            ));
        }
        let id = self.held.borrow().svid.id().clone();
        if !request.spiffe_id.is_empty() && request.spiffe_id != id.as_str() {
            return Err(match SpiffeId::parse(&request.spiffe_id) {
                Ok(_) => Status::permission_denied(format!("this task's only identity is {id}")),
                Err(_) => Status::invalid_argument(format!(
                    "the requested SPIFFE ID is malformed; omit it or request {id}"
                )),
            });
        }
        let token = self.tokens.token(&request.audience).await;
        let svid = proto::JwtSvid {
            spiffe_id: id.to_string(),
            svid: token.map_err(token_status)?.to_string(),
        };
        Ok(grpc::unary(&proto::JwtSvidResponse { svids: vec![svid] }))
    }

    fn validate_token(&self, request: &proto::ValidateRequest) -> Result<Response, Status> {
        if request.audience.is_empty() || request.svid.is_empty() {
            return Err(Status::invalid_argument(
                "the request needs both an audience and a token",
            ));
        }
        let bundle = Arc::clone(&self.held.borrow().bundle);
        let (id, claims) = bundle
            .validate_token(&request.svid, &request.audience, self.clock.now())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(grpc::unary(&proto::ValidateResponse {
            spiffe_id: id.to_string(),
            claims: Some(to_struct(claims)),
        }))
    }
}

/// The status that ends calls when the endpoint stops. Clients don't retry `Cancelled`.
fn stopping() -> Status {
    Status::unavailable("the Workload API is stopping; reconnect to continue")
}

fn token_status(error: TokenError) -> Status {
    match error {
        TokenError::Unavailable(reason) => {
            // The reason can include manager addresses, which a task doesn't need to know.
            debug!(%reason, "failed to get a token for a task");
            Status::unavailable(
                "no manager can sign a token right now, or this task has requested too many; \
                 try again later",
            )
        }
        TokenError::Denied(reason) => Status::permission_denied(reason),
        TokenError::Invalid(reason) => Status::invalid_argument(reason),
    }
}

fn x509_svid(Held { svid, bundle }: &Held) -> Bytes {
    let svid = proto::X509Svid {
        spiffe_id: svid.id().to_string(),
        x509_svid: svid.chain().concat(),
        x509_svid_key: Bytes::from_owner(Zeroizing::new(svid.key_der().to_vec())),
        bundle: bundle.roots.concat(),
    };
    grpc::encode(&proto::X509SvidResponse { svids: vec![svid] })
}

fn x509_bundles(Held { bundle, .. }: &Held) -> Bytes {
    let bundles = by_trust_domain(bundle, bundle.roots.concat());
    grpc::encode(&proto::X509BundlesResponse { bundles })
}

fn jwt_bundles(Held { bundle, .. }: &Held) -> Bytes {
    let bundles = by_trust_domain(bundle, bundle.jwt_svid_jwks().into_bytes());
    grpc::encode(&proto::JwtBundlesResponse { bundles })
}

fn by_trust_domain(bundle: &Bundle, content: Vec<u8>) -> BTreeMap<String, Vec<u8>> {
    BTreeMap::from([(format!("spiffe://{}", bundle.trust_domain), content)])
}

fn to_struct(object: Map<String, Value>) -> Struct {
    let fields = object.into_iter();
    Struct {
        fields: fields.map(|(key, value)| (key, to_value(value))).collect(),
    }
}

fn to_value(value: Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(flag) => Kind::BoolValue(flag),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or(f64::NAN)),
        Value::String(text) => Kind::StringValue(text),
        Value::Array(values) => Kind::ListValue(ListValue {
            values: values.into_iter().map(to_value).collect(),
        }),
        Value::Object(object) => Kind::StructValue(to_struct(object)),
    };
    kind.into()
}
