//! `/waxseal/v1/users`: users, their roles, and their certificates.

mod certificates;

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::StatusCode;
use time::OffsetDateTime;
use waxseal_api_types::users::{
    ClientRole, NewUserCertificate, User, UserCertificate, UserRequest, UserUpdateRequest,
};
use waxseal_ca::BACKDATE;
use waxseal_cluster::{
    CertificateStatus, State as ClusterState,
    access::{Scope, parse_role, role_name},
    date_time,
    objects::{
        self, CreateUser, RemoveUser, Role, UpdateUser, api_client::Credential, command::Op,
    },
    shell_word, version_of,
};

use crate::{
    http::{
        error::{ApiError, Problem, found},
        extract::{Caller, Granted, Id, Json},
        respond,
        routes::{Permission, Routes, doc},
        state::ApiState,
    },
    json::{
        common::{new_id, timestamp_text},
        enums::SharedEnum,
    },
};

const KIND: &str = "user";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .get(
            "/waxseal/v1/whoami",
            Permission::Connect,
            doc("Show the client's own name and role").returns::<ClientRole>(),
            whoami,
        )
        .get(
            "/waxseal/v1/users",
            Permission::Admin,
            doc("List users").dry_run().lists::<User>(),
            list,
        )
        .post(
            "/waxseal/v1/users",
            Permission::Admin,
            doc("Add a user").creates::<User>(),
            create,
        )
        .get(
            "/waxseal/v1/users/{id}",
            Permission::Admin,
            doc("Inspect a user").returns::<User>(),
            inspect,
        )
        .post(
            "/waxseal/v1/users/{id}/update",
            Permission::Admin,
            doc("Change a user's role or stacks").returns::<User>(),
            update,
        )
        .delete(
            "/waxseal/v1/users/{id}",
            Permission::Admin,
            doc("Remove a user").dry_run().no_content(),
            remove,
        )
        .post(
            "/waxseal/v1/users/{id}/certificates",
            Permission::Admin,
            doc("Issue a certificate for a user").creates::<NewUserCertificate>(),
            certificates::issue,
        )
        .post(
            "/waxseal/v1/users/{id}/revoke",
            Permission::Admin,
            doc("Revoke a user's certificates").dry_run().no_content(),
            certificates::revoke,
        )
        .post(
            "/waxseal/v1/users/ca/rotate",
            Permission::Admin,
            doc("Replace the access CA and invalidate all user certificates")
                .dry_run()
                .no_content(),
            certificates::rotate_ca,
        )
}

async fn whoami(Caller(actor): Caller, Granted(grant): Granted) -> Result<Response, Problem> {
    let user = match actor.client.and_then(|client| client.credential) {
        Some(Credential::User(user)) => user.name,
        _ => String::new(),
    };
    Ok(respond::ok(&ClientRole {
        user,
        role: role_name(grant.role).to_owned().into(),
        stacks: match grant.scope {
            Scope::All => None,
            Scope::Stacks(stacks) => Some(stacks.to_vec()),
        },
    })?)
}

async fn list(State(api): State<ApiState>) -> Result<Response, Problem> {
    let now = api.node.now();
    let read = |state: &ClusterState| {
        let users = state.users().map(|user| describe(state, user, now));
        users.collect::<Vec<_>>()
    };
    let mut users = api.read(read).await?;
    users.sort_by_cached_key(|user| user.name.to_ascii_lowercase());
    Ok(respond::ok(&users)?)
}

async fn inspect(State(api): State<ApiState>, Id(id): Id) -> Result<Response, Problem> {
    Ok(respond::ok(&read_user(&api, &id).await?)?)
}

async fn create(
    State(api): State<ApiState>,
    Caller(actor): Caller,
    Json(body): Json<UserRequest>,
) -> Result<Response, Problem> {
    let id = new_id()?;
    let user = objects::User {
        id: id.clone(),
        name: body.name,
        role: parse_role(&body.role).map_err(ApiError::from)?.into(),
        stacks: body.stacks,
        ..objects::User::default()
    };
    let op = Op::CreateUser(CreateUser { user: Some(user) });
    api.propose(actor, op).await?;
    let created = read_user(&api, &id).await?;
    Ok(respond::json(StatusCode::CREATED, &created)?)
}

async fn update(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
    Json(body): Json<UserUpdateRequest>,
) -> Result<Response, Problem> {
    let user = find(&api, &id).await?;
    let op = Op::UpdateUser(update_command(&user, body)?);
    api.propose(actor, op).await?;
    Ok(respond::ok(&read_user(&api, &user.id).await?)?)
}

async fn remove(
    State(api): State<ApiState>,
    Id(id): Id,
    Caller(actor): Caller,
) -> Result<Response, Problem> {
    let user_id = find(&api, &id).await?.id.clone();
    let op = Op::RemoveUser(RemoveUser { user_id });
    api.propose(actor, op).await?;
    Ok(respond::empty(StatusCode::NO_CONTENT))
}

fn update_command(user: &objects::User, body: UserUpdateRequest) -> Result<UpdateUser, ApiError> {
    let name = &user.name;
    let role = match body.role.as_str() {
        "" => user.role(),
        role => parse_role(role)?,
    };
    let has = |stack: &&String| user.stacks.contains(&stack.to_ascii_lowercase());
    if let Some(stack) = body.remove_stacks.iter().find(|stack| !has(stack)) {
        return Err(
            ApiError::bad_request(format!("user {name} doesn't have the stack {stack:?}")).hint(
                format!(
                    "run `waxseal user inspect {}` to list the user's stacks",
                    shell_word(name)
                ),
            ),
        );
    }
    let is_removed = |stack: &String| {
        let mut removed = body.remove_stacks.iter();
        removed.any(|other| other.eq_ignore_ascii_case(stack))
    };
    let mut stacks = user.stacks.clone();
    stacks.retain(|stack| matches!(role, Role::Deployer | Role::Viewer) && !is_removed(stack));
    stacks.extend(body.add_stacks);
    let sees_more = role == Role::Viewer && stacks.is_empty() && !user.stacks.is_empty();
    if sees_more && body.role.is_empty() {
        return Err(ApiError::bad_request(format!(
            "removing the last stack would let viewer {name} see all stacks"
        ))
        .hint(format!(
            "add `--role viewer` if you want that, or remove the user with `waxseal user rm {}`",
            shell_word(name)
        )));
    }
    Ok(UpdateUser {
        user_id: user.id.clone(),
        expected_version: version_of(user.meta.as_ref()),
        role: role.into(),
        stacks,
    })
}

async fn find(api: &ApiState, input: &str) -> Result<Arc<objects::User>, ApiError> {
    api.find(KIND, input, ClusterState::find_user).await
}

async fn read_user(api: &ApiState, input: &str) -> Result<User, ApiError> {
    let now = api.node.now();
    let read = |state: &ClusterState| {
        let user = found(state.find_user(input), KIND, input)?;
        Ok(describe(state, &user, now))
    };
    api.read(read).await?
}

fn describe(state: &ClusterState, user: &objects::User, now: OffsetDateTime) -> User {
    // Once the CA has expired, managers reject every handshake, even if an earlier release issued a
    // certificate that outlasts the CA.
    let ca = state.access_authority().and_then(|ca| ca.ca());
    let has_ca_expired = ca.is_some_and(|ca| ca.validity.has_expired(now));
    let meta = user.meta.unwrap_or_default();
    let is_unconfined =
        |stack: &&String| user.role() == Role::Deployer && state.confinement(stack).is_none();
    let starts_later = |cert: &objects::UserCertificate| {
        let issued_at = cert.issued_at.as_ref().and_then(date_time);
        issued_at.is_some_and(|at| at - now > BACKDATE)
    };
    let certificates = user.certificates.iter().map(|cert| UserCertificate {
        serial: hex::encode(&cert.serial),
        status: match cert.status_at(now.unix_timestamp()) {
            CertificateStatus::Valid if has_ca_expired => CertificateStatus::Expired,
            CertificateStatus::Valid if starts_later(cert) => CertificateStatus::NotYetValid,
            status => status,
        }
        .to_json(),
        host: cert.host.clone(),
        issued_at: timestamp_text(cert.issued_at.as_ref()),
        expires_at: timestamp_text(cert.not_after.as_ref()),
        revoked_at: cert.revoked_at.map(|at| timestamp_text(Some(&at))),
    });
    User {
        id: user.id.clone(),
        name: user.name.clone(),
        role: role_name(user.role()).to_owned().into(),
        stacks: user.stacks.clone(),
        unconfined_stacks: user.stacks.iter().filter(is_unconfined).cloned().collect(),
        created_at: timestamp_text(meta.created_at.as_ref()),
        updated_at: timestamp_text(meta.updated_at.as_ref()),
        certificates: certificates.collect(),
    }
}
