//! `waxseal unlock --share`: collects shares until the unlock key can be reconstructed.

use std::sync::Arc;

use waxseal_api::{ClusterError, ShareProgress};
use waxseal_autolock::{
    UnlockKey,
    unlock::shares::{Share, ShareOwner},
};
use zeroize::Zeroizing;

use crate::{daemon::Daemon, error::internal, files::keys::Keys, unlock_methods::UnlockMethod};

impl Daemon {
    /// Adds a share, which is kept in memory, and unlocks the manager once there are enough.
    pub(crate) async fn unlock_with_share(
        self: &Arc<Daemon>,
        text: Zeroizing<String>,
    ) -> Result<ShareProgress, ClusterError> {
        let mut control = self.control.lock().await;
        self.check_locked(&control)?;
        let refused =
            |error: &dyn std::fmt::Display| ClusterError::InvalidArgument(error.to_string());
        let share = Share::parse(&text).map_err(|error| refused(&error))?;
        let swarm = self.context.storage.root.swarm();
        let header = Keys::header(&swarm)
            .map_err(internal)?
            .ok_or_else(|| ClusterError::Internal("the key file is missing".to_owned()))?;
        let owner = ShareOwner {
            cluster_id: &header.cluster_id,
            epoch: header.kek_epoch,
        };
        share.check(owner).map_err(|error| refused(&error))?;
        let number = share.number();
        let disk = &self.context.config.disk;
        let found = {
            let mut collected = self.collected_shares.lock();
            let progress = collected.add(share);
            let (collected_now, threshold) = (progress.collected, progress.threshold);
            if collected_now < threshold {
                tracing::info!(
                    number,
                    collected_now,
                    threshold,
                    "received a share of the unlock key"
                );
                return Ok(ShareProgress {
                    number,
                    collected: collected_now,
                    threshold,
                    unlocked: false,
                });
            }
            let opens = |key: &UnlockKey| Keys::open(disk, &swarm, Some(key.duplicate())).is_ok();
            collected.find(opens).map(|found| (found, threshold))
        };
        let ((key, false_ones), threshold) = found.ok_or_else(|| {
            ClusterError::InvalidArgument(
                "these shares don't reconstruct the unlock key, so one of them is invalid"
                    .to_owned(),
            )
            .hint("enter one more share to find out which")
        })?;
        for number in &false_ones {
            tracing::warn!(
                number,
                "a share of the unlock key is invalid; rotate the key and split the new key into \
                 shares"
            );
        }
        let from = format!("{threshold} shares");
        self.open_locked(&mut control, key, UnlockMethod::Shares, from)
            .await?;
        Ok(ShareProgress {
            number,
            collected: threshold,
            threshold,
            unlocked: true,
        })
    }
}
