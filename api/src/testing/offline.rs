//! The responses of a [`FakeCluster`] that would need a registry or a Docker Engine.

use waxseal_api_types::takeover::{
    CancelRequest, FinishRequest, Finished, Phase, RecoverRequest, RunRequest, TakeoverPlan,
    TakeoverStatus,
};
use waxseal_async_impl::async_impl;
use waxseal_cluster::{
    ImageReference,
    access::LocalRegistries,
    objects::{Actor, command::Op},
};

use super::FakeCluster;
use crate::cluster::{
    ClusterError, ImageDescription, Registry, RegistryCredentials, RegistryError, Takeover,
};

#[async_impl]
impl Registry for FakeCluster {
    async fn describe_image(
        &self,
        image: String,
        _: RegistryCredentials,
        local: LocalRegistries,
    ) -> Result<ImageDescription, RegistryError> {
        if let Some(image) = ImageReference::parse(&image) {
            self.check_address(image.registry().to_owned(), local)
                .await?;
        }
        Err(RegistryError::NotFound(
            "no registry is available".to_owned(),
        ))
    }

    /// Only `localhost` has a local address.
    async fn check_address(
        &self,
        registry: String,
        local: LocalRegistries,
    ) -> Result<(), RegistryError> {
        match local {
            LocalRegistries::Granted(granted)
                if registry.starts_with("localhost") && !granted.contains(&registry) =>
            {
                Err(RegistryError::Denied(format!("{registry} is local")))
            }
            _ => Ok(()),
        }
    }

    async fn log_in(&self, _: RegistryCredentials) -> Result<String, RegistryError> {
        Err(RegistryError::NotFound(
            "no registry is available".to_owned(),
        ))
    }
}

#[async_impl]
impl Takeover for FakeCluster {
    async fn status(&self) -> Result<TakeoverStatus, ClusterError> {
        Ok(TakeoverStatus {
            phase: Phase::None,
            ..TakeoverStatus::default()
        })
    }

    async fn check(&self) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn run(&self, _: RunRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn check_back(&self) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn confirmation(&self) -> Result<Op, ClusterError> {
        Err(no_engine())
    }

    async fn cancel(&self, _: Actor, _: CancelRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn check_recover(&self, _: Vec<String>) -> Result<TakeoverPlan, ClusterError> {
        Err(no_engine())
    }

    async fn recover(&self, _: Actor, _: RecoverRequest) -> Result<(), ClusterError> {
        Err(no_engine())
    }

    async fn plan_finish(&self, _: &FinishRequest) -> Result<(Finished, Option<Op>), ClusterError> {
        Err(no_engine())
    }

    async fn wipe(&self) -> Result<(), ClusterError> {
        Err(no_engine())
    }
}

fn no_engine() -> ClusterError {
    ClusterError::Unavailable("no Docker Engine is available".to_owned())
}
