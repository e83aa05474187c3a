//! A method for each route that clients use, which pairs the path with its request and response
//! types.

use http::Method;
use waxseal_api_types::{
    addresses, audit, backup, ca, certificates, docker, findings, identity, join_tokens, keys,
    managers, networks, nodes, sources, stacks, status, takeover, unlock, users, versions,
};

use crate::{Client, Request, segment};

/// Selects between the routes for secrets and the matching ones for configs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadKind {
    /// Secrets.
    Secret,
    /// Configs.
    Config,
}

impl PayloadKind {
    /// Returns `secret` or `config`.
    pub fn noun(self) -> &'static str {
        self.plural().trim_end_matches('s')
    }

    /// Returns `secrets` or `configs`, as in a path.
    pub fn plural(self) -> &'static str {
        match self {
            PayloadKind::Secret => "secrets",
            PayloadKind::Config => "configs",
        }
    }
}

impl AsRef<str> for PayloadKind {
    fn as_ref(&self) -> &str {
        self.plural()
    }
}

impl Client {
    /// Returns a request for the list of secrets or configs, without their data. Docker and Waxseal
    /// 0.5 send the configs' data anyway.
    pub fn payloads(&self, kind: PayloadKind) -> Request<'_, Vec<docker::PayloadSummary>> {
        match kind {
            PayloadKind::Secret => self.secrets(),
            PayloadKind::Config => self.configs(),
        }
    }
}

/// Defines the methods, from lines of the form `method(arguments) -> Response = VERB "path", Body`.
/// A route may have no response type and no body. An `id` can also be a name or an ID prefix.
macro_rules! routes {
    ($($method:ident($($name:ident: $type:ty),*) $(-> $response:ty)? =
        $verb:ident $path:literal $(, $body:ty)?;)*) => {
        impl Client {$(
            #[doc = concat!("Returns a request for `", stringify!($verb), " ", $path, "`.")]
            pub fn $method(
                &self $(, $name: $type)* $(, body: &$body)?
            ) -> Request<'_ $(, $response)?> {
                let path = format!($path $(, $name = segment($name.as_ref()))*);
                self.request(Method::$verb, path)
                    $(.json::<$body>(body))?
                    $(.returning::<$response>())?
            }
        )*}
    };
}

routes! {
    // Docker's routes
    info() -> docker::InfoSummary = GET "/info";
    swarm() -> docker::SwarmSummary = GET "/swarm";
    leave_swarm() = POST "/swarm/leave";
    unlock_key() -> docker::UnlockKeyResponse = GET "/swarm/unlockkey";
    events() = GET "/events";
    nodes() -> Vec<docker::Node> = GET "/nodes";
    node(id: &str) -> docker::Node = GET "/nodes/{id}";
    remove_node(id: &str) = DELETE "/nodes/{id}";
    services() -> Vec<docker::ServiceSummary> = GET "/services";
    service(id: &str) -> docker::ServiceSummary = GET "/services/{id}";
    service_logs(id: &str) = GET "/services/{id}/logs";
    remove_service(id: &str) = DELETE "/services/{id}";
    tasks() -> Vec<docker::TaskSummary> = GET "/tasks";
    secrets() -> Vec<docker::PayloadSummary> = GET "/secrets";
    configs() -> Vec<docker::PayloadSummary> = GET "/configs?omitData=true";
    payload(kind: PayloadKind, id: &str) -> docker::PayloadSummary = GET "/{kind}/{id}";
    remove_payload(kind: PayloadKind, id: &str) = DELETE "/{kind}/{id}";
    pull_image() = POST "/images/create";

    // This node, and the cluster as a whole
    status() -> status::NodeStatus = GET "/waxseal/v1/status";
    health() -> status::Health = GET "/waxseal/v1/healthz";
    findings() -> findings::Diagnosis = GET "/waxseal/v1/findings";
    addresses() -> addresses::NodeAddresses = GET "/waxseal/v1/addresses";
    change_addresses() -> addresses::NodeAddresses =
        POST "/waxseal/v1/addresses", addresses::AddressRequest;
    managers() -> managers::Managers = GET "/waxseal/v1/managers";
    contact_manager() = POST "/waxseal/v1/managers/peer", managers::PeerRequest;
    native_tasks() -> managers::NativeTasks = GET "/waxseal/v1/native-tasks";
    set_native_tasks() = POST "/waxseal/v1/native-tasks", managers::NativeTasks;
    adopt_engine(id: &str) -> nodes::EngineHost = POST "/waxseal/v1/nodes/{id}/adopt";
    network_mtu() -> networks::NetworkMtu = GET "/waxseal/v1/networks/mtu";
    set_network_mtu() = POST "/waxseal/v1/networks/mtu", networks::NetworkMtu;

    // Backups and recovery
    create_backup() = POST "/waxseal/v1/backup", backup::BackupRequest;
    record_backup() = POST "/waxseal/v1/backup/stored";
    restore() -> backup::Restored = POST "/waxseal/v1/restore";
    restored_tasks() -> Vec<versions::RestoredTask> = GET "/waxseal/v1/restore/tasks";
    dismiss_recovery() = POST "/waxseal/v1/recovery/dismiss";
    returns() -> nodes::Returns = GET "/waxseal/v1/returns";
    set_return_window() = POST "/waxseal/v1/returns/window", nodes::ReturnWindowRequest;
    approve_restored() -> nodes::Approvals = POST "/waxseal/v1/returns/approve-restored";
    approve_node(id: &str) -> nodes::Approval =
        POST "/waxseal/v1/nodes/{id}/approve", nodes::ApproveRequest;
    rejoin_progress() -> nodes::RejoinProgress = GET "/waxseal/v1/rejoin";
    rejoin() -> nodes::RejoinProgress = POST "/waxseal/v1/rejoin", nodes::RejoinRequest;
    task_files() -> nodes::TaskFiles = GET "/waxseal/v1/task-files";

    // Unlocking, and the cluster's keys
    unlocks() -> Vec<unlock::Unlocked> = GET "/waxseal/v1/unlocks";
    add_share() -> unlock::ShareProgress = POST "/waxseal/v1/unlock/share", unlock::ShareRequest;
    split_unlock_key() -> unlock::UnlockShares =
        POST "/waxseal/v1/unlock-key/split", unlock::SplitRequest;
    record_key_delivery() = POST "/waxseal/v1/unlock-key/delivered", unlock::DeliveredKey;
    unlock_warnings() -> Vec<String> = GET "/waxseal/v1/unlock-key/warnings";
    peer_unlock() -> unlock::PeerUnlock = GET "/waxseal/v1/unlock-key/peers";
    set_peer_unlock() = POST "/waxseal/v1/unlock-key/peers", unlock::PeerUnlockRequest;
    dismiss_lost_autolock() = POST "/waxseal/v1/autolock/dismiss";
    cluster_keys() -> keys::ClusterKeys = GET "/waxseal/v1/keys";
    retire_keys() = POST "/waxseal/v1/keys/retire", keys::ClusterKeysRequest;
    dismiss_exposure() = POST "/waxseal/v1/keys/dismiss";
    network_keys() -> networks::NetworkKeyProgress = GET "/waxseal/v1/networks/keys";
    rotate_network_keys() -> networks::NetworkKeyRotation = POST "/waxseal/v1/networks/keys/rotate";

    // Node certificates
    root_status() -> ca::RootStatus = GET "/waxseal/v1/ca";
    plan_rotation() -> ca::RotationPlan = POST "/waxseal/v1/ca/plan", ca::RotateRequest;
    rotate_root() -> ca::RotateResponse = POST "/waxseal/v1/ca/rotate", ca::RotateRequest;
    abort_rotation() = POST "/waxseal/v1/ca/abort";
    certificates() -> certificates::Certificates = GET "/waxseal/v1/certificates";
    certificate(id: &str) -> certificates::Certificate = GET "/waxseal/v1/certificates/{id}";
    revoke_certificates() -> certificates::Revocation =
        POST "/waxseal/v1/certificates/revoke", certificates::RevokeRequest;
    node_certificates() -> Vec<certificates::NodeCertificate> =
        GET "/waxseal/v1/nodes/certificates";
    renew_node(id: &str) = POST "/waxseal/v1/nodes/{id}/renew";
    join_tokens() -> Vec<join_tokens::JoinToken> = GET "/waxseal/v1/join-tokens";
    create_join_token() -> join_tokens::NewJoinToken =
        POST "/waxseal/v1/join-tokens", join_tokens::JoinTokenRequest;
    revoke_join_token(id: &str) = DELETE "/waxseal/v1/join-tokens/{id}";

    // Service identities
    identity_status() -> identity::IdentityStatus = GET "/waxseal/v1/identity";
    identity_bundle() -> identity::IdentityBundle = GET "/waxseal/v1/identity/bundle";
    update_identity() = POST "/waxseal/v1/identity/update", identity::IdentityUpdateRequest;
    rotate_identity() = POST "/waxseal/v1/identity/rotate", identity::IdentityRotateRequest;
    rotate_jwt_key() = POST "/waxseal/v1/identity/rotate-jwt", identity::JwtRotateRequest;
    task_identities(id: &str) -> Vec<identity::TaskIdentity> =
        GET "/waxseal/v1/services/{id}/identities";
    renew_identities(id: &str) = POST "/waxseal/v1/services/{id}/identities/renew";

    // Users, stacks, and the audit log
    whoami() -> users::ClientRole = GET "/waxseal/v1/whoami";
    users() -> Vec<users::User> = GET "/waxseal/v1/users";
    add_user() -> users::User = POST "/waxseal/v1/users", users::UserRequest;
    user(id: &str) -> users::User = GET "/waxseal/v1/users/{id}";
    update_user(id: &str) -> users::User =
        POST "/waxseal/v1/users/{id}/update", users::UserUpdateRequest;
    remove_user(id: &str) = DELETE "/waxseal/v1/users/{id}";
    issue_user_certificate(id: &str) -> users::NewUserCertificate =
        POST "/waxseal/v1/users/{id}/certificates", users::UserCertificateRequest;
    revoke_user(id: &str) = POST "/waxseal/v1/users/{id}/revoke", users::UserRevokeRequest;
    rotate_user_ca() = POST "/waxseal/v1/users/ca/rotate";
    stacks() -> Vec<stacks::ConfinedStack> = GET "/waxseal/v1/stacks";
    stack(id: &str) -> stacks::ConfinedStack = GET "/waxseal/v1/stacks/{id}";
    confine_stack(id: &str) -> stacks::ConfineResult =
        POST "/waxseal/v1/stacks/{id}", stacks::ConfineRequest;
    release_preview(id: &str) -> stacks::ReleasePreview = GET "/waxseal/v1/stacks/{id}/release";
    release_stack(id: &str) = DELETE "/waxseal/v1/stacks/{id}";
    audit_status() -> audit::AuditStatus = GET "/waxseal/v1/audit";
    audit_records() -> audit::AuditPage = GET "/waxseal/v1/audit/records";
    audit_export() = GET "/waxseal/v1/audit/export";
    rotate_audit_keys() = POST "/waxseal/v1/audit/rotate";

    // Secrets and configs
    versions(kind: PayloadKind, id: &str) -> versions::Versions =
        GET "/waxseal/v1/{kind}/{id}/versions";
    change_versions(kind: PayloadKind) -> Vec<versions::CurrentVersion> =
        POST "/waxseal/v1/{kind}/versions", versions::VersionsRequest;
    rollouts(kind: PayloadKind) -> Vec<versions::Rollout> = GET "/waxseal/v1/{kind}/rollouts";
    stored_certificates(kind: PayloadKind) -> Vec<versions::StoredCertificate> =
        GET "/waxseal/v1/{kind}/certificates";
    current_values(kind: PayloadKind) -> Vec<versions::CurrentValue> =
        GET "/waxseal/v1/{kind}/usage";
    unused(kind: PayloadKind) -> Vec<versions::Unused> = GET "/waxseal/v1/{kind}/unused";
    use_policy(kind: PayloadKind, id: &str) -> stacks::UsePolicy =
        GET "/waxseal/v1/{kind}/{id}/policy";
    change_use_policy(kind: PayloadKind, id: &str) -> stacks::UsePolicy =
        POST "/waxseal/v1/{kind}/{id}/policy", stacks::UsePolicyRequest;
    default_rollout() -> versions::SecretRollout = GET "/waxseal/v1/secret-rollout";
    set_default_rollout() = POST "/waxseal/v1/secret-rollout", versions::SecretRollout;
    secret_origins() -> sources::Origins = GET "/waxseal/v1/secrets/origins";
    import_secrets() -> Vec<sources::SecretOutcome> =
        POST "/waxseal/v1/secrets/import", sources::ImportRequest;
    refresh_secrets() -> Vec<sources::SecretOutcome> =
        POST "/waxseal/v1/secrets/refresh", sources::RefreshRequest;
    purge() = POST "/waxseal/v1/secrets/purge", sources::PurgeRequest;
    secret_keys() -> sources::SecretKeys = GET "/waxseal/v1/secrets/keys";
    change_secret_keys() -> sources::SecretKeys =
        POST "/waxseal/v1/secrets/keys", sources::KeyChange;
    sources() -> Vec<sources::Source> = GET "/waxseal/v1/sources";
    add_source() -> sources::Source = POST "/waxseal/v1/sources", sources::SourceRequest;
    source(id: &str) -> sources::Source = GET "/waxseal/v1/sources/{id}";
    update_source(id: &str) -> sources::Source =
        POST "/waxseal/v1/sources/{id}/update", sources::SourceRequest;
    remove_source(id: &str) = DELETE "/waxseal/v1/sources/{id}";

    // Moving from and to Docker
    takeover_status() -> takeover::TakeoverStatus = GET "/waxseal/v1/takeover";
    check_takeover() -> takeover::TakeoverPlan = GET "/waxseal/v1/takeover/check";
    take_over() = POST "/waxseal/v1/takeover/run", takeover::RunRequest;
    check_way_back() -> takeover::TakeoverPlan = GET "/waxseal/v1/takeover/back";
    give_back() = POST "/waxseal/v1/takeover/back";
    cancel_takeover() = POST "/waxseal/v1/takeover/cancel", takeover::CancelRequest;
    check_takeover_recovery() -> takeover::TakeoverPlan = GET "/waxseal/v1/takeover/recover";
    recover_takeover() = POST "/waxseal/v1/takeover/recover", takeover::RecoverRequest;
    finish_takeover() -> takeover::Finished =
        POST "/waxseal/v1/takeover/finish", takeover::FinishRequest;
    import_swarm() -> backup::Restored = POST "/waxseal/v1/takeover/import";
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Socket;

    #[test]
    fn names_are_escaped_and_parameters_are_joined() {
        let client = Client::new(Socket::at("/unused"));
        assert_eq!(client.node("../a?b").path, "/nodes/..%2Fa%3Fb");
        let request = client.versions(PayloadKind::Config, "a");
        assert_eq!(request.path, "/waxseal/v1/configs/a/versions");
        let request = client.services().query("").query("status=true");
        assert_eq!(
            request.filters(&[("id", &["a"])]).raw().path,
            "/services?status=true&filters=%7B%22id%22%3A%5B%22a%22%5D%7D"
        );
    }
}
