//! The LogBroker service, as used by nodes.

use std::{pin::Pin, sync::Arc};

use futures::StreamExt;
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use waxseal_async_impl::async_impl;
use waxseal_wire::{
    logs::LogBatches,
    swarmkit::{
        ListenSubscriptionsRequest, PublishLogsMessage, PublishLogsResponse, SubscriptionMessage,
        log_broker_server,
    },
};

use super::subscriptions::{Part, Subscriptions};
use crate::{authorize, context::Core};

/// Serves nodes that listen for subscriptions and send output.
pub(crate) struct LogBroker {
    pub(crate) core: Arc<Core>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) stopped: CancellationToken,
}

impl LogBroker {
    async fn publish(
        &self,
        node_id: &str,
        stream: Streaming<PublishLogsMessage>,
    ) -> Result<(), Status> {
        let mut part: Option<Part> = None;
        let mut batches = LogBatches::new(stream);
        while let Some(batch) = batches.next().await? {
            let PublishLogsMessage {
                subscription_id: id,
                messages,
                close,
            } = batch;
            let part = match &mut part {
                Some(part) if part.id() == id => part,
                Some(_) => {
                    return Err(Status::invalid_argument(
                        "a stream can publish only one subscription",
                    ));
                }
                None => {
                    let begun = Subscriptions::publish(&self.subscriptions, &id, node_id);
                    let begun =
                        begun.ok_or_else(|| Status::not_found("log subscription not found"))?;
                    part.insert(begun)
                }
            };
            if !part.send(messages).await {
                break;
            }
            // Only the closing message proves that the output is complete. A canceled call looks
            // like a normal end of the stream.
            if close {
                part.complete();
                break;
            }
        }
        Ok(())
    }
}

#[async_impl]
impl log_broker_server::LogBroker for LogBroker {
    type ListenSubscriptionsStream =
        Pin<Box<dyn Stream<Item = Result<SubscriptionMessage, Status>> + Send>>;

    async fn listen_subscriptions(
        &self,
        request: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        let identity = authorize::member(&self.core, &request)?;
        let (messages, listener) = Subscriptions::listen(&self.subscriptions, &identity.node_id);
        let over = listener.over.clone().cancelled_owned();
        // Tie the listener to the stream, so that it is dropped when either side closes it.
        let messages = ReceiverStream::new(messages).map(move |message| {
            let _ = &listener;
            message.map(|message| *message)
        });
        Ok(Response::new(Box::pin(messages.take_until(over))))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        let identity = authorize::member(&self.core, &request)?;
        let publishing = self.publish(&identity.node_id, request.into_inner());
        match self.stopped.run_until_cancelled(publishing).await {
            Some(published) => published.map(|()| Response::new(PublishLogsResponse {})),
            None => Err(Status::unavailable("the manager is stopping")),
        }
    }
}
