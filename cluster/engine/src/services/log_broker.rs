//! The gRPC service through which the engine sends container logs.

use std::{pin::Pin, sync::Arc};

use tokio_stream::{Stream, StreamExt, wrappers::UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};
use waxseal_wire::{
    logs::LogBatches,
    swarmkit::{
        ListenSubscriptionsRequest, PublishLogsMessage, PublishLogsResponse, SubscriptionMessage,
        log_broker_server,
    },
};

use crate::{context::GateContext, logs::Subscriptions};

/// Serves swarmkit's `LogBroker` to the engine.
pub(crate) struct LogBroker(pub(crate) Arc<GateContext>);

#[tonic::async_trait]
impl log_broker_server::LogBroker for LogBroker {
    type ListenSubscriptionsStream =
        Pin<Box<dyn Stream<Item = Result<SubscriptionMessage, Status>> + Send>>;

    async fn listen_subscriptions(
        &self,
        request: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        self.0.check_engine(&request)?;
        let (messages, disconnection) = self.0.logs.connect();
        let messages = UnboundedReceiverStream::new(messages).map(move |message| {
            // Move the guard into the closure so that it is dropped with the stream.
            let _disconnection = &disconnection;
            Ok(message)
        });
        Ok(Response::new(Box::pin(messages)))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        self.0.check_engine(&request)?;
        let mut batches = LogBatches::new(request.into_inner());
        let (mut call, node_id) = (None, self.0.node_id());
        while let Some(mut batch) = batches.next().await? {
            // An adopted engine still uses its previous ID, which Docker's managers reject.
            for context in batch.messages.iter_mut().flat_map(|it| &mut it.context) {
                context.node_id.clone_from(&node_id);
            }
            let call = call.get_or_insert_with(|| Call {
                id: batch.subscription_id.clone(),
                subscriptions: &self.0.logs,
            });
            let unread = || Status::not_found("these logs no longer have a reader");
            let reader = self.0.logs.reader(&call.id).ok_or_else(unread)?;
            reader.send(batch).await.map_err(|_| unread())?;
        }
        Ok(Response::new(PublishLogsResponse {}))
    }
}

/// A guard that ends a subscription when the engine's call for it ends, for any reason.
struct Call<'a> {
    id: String,
    subscriptions: &'a Subscriptions,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.subscriptions.close(&self.id);
    }
}
