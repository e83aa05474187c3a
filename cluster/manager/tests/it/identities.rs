//! Tests which nodes get certificates for which tasks, and which reports the leader accepts.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::{Code, Streaming};
use waxseal_ca::{NodeKey, Role, service::Svid};
use waxseal_cluster::{
    identity::MAX_SIGN_BATCH,
    objects::{
        Annotations, ContainerSpec, CreateService, EngineDescription, HeldIdentity,
        NodeDescription, Placement, PluginDescription, RemoveService, RenewIdentities,
        ReplicatedService, Service, ServiceSpec, TaskSpec, TaskState, TaskStatus, command::Op,
        service_spec::Mode,
    },
    plan::{PLUGIN_HOST, PLUGIN_IDENTITY, PLUGIN_TYPE},
};
use waxseal_manager::{Manager, component};
use waxseal_wire::{
    ManagerChannel,
    swarmkit::{SessionMessage, SessionRequest, TaskStatusUpdate, UpdateTaskStatusRequest},
    waxseal::{
        IdentityReport, IdentityRequest, SignIdentitiesRequest, SignedIdentity,
        WatchIdentitiesRequest,
    },
};

use crate::support::{DEADLINE, World, add_worker};

async fn propose(manager: &Manager, op: Op) {
    manager.propose(component("test"), op).await.unwrap();
}

/// Creates a service with an identity, and returns the ID of its task after assigning it.
async fn run_on(manager: &Manager, name: &str, node_id: &str) -> String {
    let container = ContainerSpec {
        image: "host".into(),
        ..ContainerSpec::default()
    };
    let spec = ServiceSpec {
        annotations: Some(Annotations {
            name: name.into(),
            labels: [("waxseal.identity".into(), "true".into())].into(),
        }),
        task: Some(
            TaskSpec {
                container: Some(container),
                placement: Some(Placement {
                    constraints: vec![format!("node.id=={node_id}")],
                    ..Placement::default()
                }),
                ..TaskSpec::default()
            }
            .into(),
        ),
        mode: Some(Mode::Replicated(ReplicatedService { replicas: 1 })),
        ..ServiceSpec::default()
    };
    let service = Some(Service {
        id: name.into(),
        spec: Some(spec),
        ..Service::default()
    });
    propose(
        manager,
        Op::CreateService(Box::new(CreateService { service })),
    )
    .await;
    let assigned = async {
        loop {
            let task = manager.read(|state| state.tasks_of_node(node_id).next().cloned());
            match task {
                Some(task) => return task.id.clone(),
                None => sleep(Duration::from_millis(10)).await,
            }
        }
    };
    timeout(DEADLINE, assigned).await.unwrap()
}

/// Adds a worker that can deliver identities. It's ready while the returned session is open.
async fn ready_worker(
    world: &World,
    manager: &Manager,
    id: &str,
) -> (ManagerChannel, Streaming<SessionMessage>) {
    add_worker(manager, id).await;
    let channel = world.worker(manager, id).await;
    let session = open_session(&channel, "").await;
    (channel, session)
}

async fn open_session(channel: &ManagerChannel, previous_id: &str) -> Streaming<SessionMessage> {
    let plugins = [PLUGIN_HOST, PLUGIN_IDENTITY].map(|name| PluginDescription {
        r#type: PLUGIN_TYPE.into(),
        name: name.into(),
    });
    let engine = EngineDescription {
        plugins: plugins.into(),
        ..EngineDescription::default()
    };
    let request = SessionRequest {
        held_values: Vec::new(),
        has_unlisted_values: false,
        routes: None,
        description: Some(NodeDescription {
            engine: Some(engine),
            ..NodeDescription::default()
        }),
        session_id: previous_id.into(),
        seen: None,
    };
    let session = channel.dispatcher().session(request).await.unwrap();
    session.into_inner()
}

fn request(task_id: &str, key: &NodeKey) -> IdentityRequest {
    IdentityRequest {
        task_id: task_id.into(),
        csr: key.csr_pem().unwrap().into_bytes(),
        tokens: Vec::new(),
    }
}

async fn sign(
    channel: &ManagerChannel,
    requests: Vec<IdentityRequest>,
) -> Result<Vec<SignedIdentity>, Code> {
    let signed = channel
        .identities()
        .sign(SignIdentitiesRequest { requests })
        .await;
    signed
        .map(|response| response.into_inner().identities)
        .map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_gets_identities_only_for_the_tasks_that_it_runs() {
    let world = World::new();
    let manager = world.found().await;
    let (node, _session) = ready_worker(&world, &manager, "w3").await;
    let _other = ready_worker(&world, &manager, "w2").await;
    let (web, db) = (
        run_on(&manager, "web", "w3").await,
        run_on(&manager, "db", "w2").await,
    );
    let (key, stranger) = (NodeKey::generate().unwrap(), world.joiner(&manager).await);
    assert_eq!(
        sign(&stranger, vec![request(&web, &key)]).await,
        Err(Code::Unauthenticated)
    );
    let too_many = vec![request(&web, &key); MAX_SIGN_BATCH + 1];
    assert_eq!(sign(&node, too_many).await, Err(Code::InvalidArgument));

    let requests = [&db, "absent", &web].map(|task| request(task, &key));
    let signed = sign(&node, requests.to_vec()).await.unwrap();
    let refused = SignedIdentity {
        refusal: "the task isn't assigned to this node".into(),
        ..SignedIdentity::default()
    };
    assert_eq!(signed[..2], [refused.clone(), refused]);
    let svid = Svid::new(key, signed[2].chain.clone()).unwrap();
    assert!(
        svid.id().as_str().ends_with("/service/web"),
        "{}",
        svid.id()
    );

    // A node can't report for another node's task, which could end a rotation too early.
    let held = |task_id: &String| HeldIdentity {
        task_id: task_id.clone(),
        ..HeldIdentity::default()
    };
    let tasks = vec![held(&web), held(&db)];
    node.identities()
        .report(IdentityReport { tasks })
        .await
        .unwrap();
    assert_eq!(manager.held_identities("").await.unwrap(), [held(&web)]);

    let views = node.identities().watch(WatchIdentitiesRequest {}).await;
    let mut views = views.unwrap().into_inner();
    assert!(
        views
            .message()
            .await
            .unwrap()
            .unwrap()
            .service_generations
            .is_empty()
    );
    let service_id = "web".to_owned();
    let renew = RenewIdentities {
        service_id: service_id.clone(),
    };
    propose(&manager, Op::RenewIdentities(renew)).await;
    assert!(
        views
            .message()
            .await
            .unwrap()
            .unwrap()
            .service_generations
            .contains_key("web")
    );

    propose(
        &manager,
        Op::RemoveService(RemoveService {
            service_id,
            ..Default::default()
        }),
    )
    .await;
    let signed = sign(&node, vec![requests[2].clone()]).await.unwrap();
    assert!(signed[0].chain.is_empty() && !signed[0].refusal.is_empty());
    manager.shutdown(DEADLINE).await;
}

/// When a partition heals, TCP still delivers requests from a node's previous connection.
#[tokio::test]
async fn late_reports_from_an_earlier_connection_do_not_replace_newer_reports() {
    let world = World::new();
    let manager = world.found().await;
    add_worker(&manager, "w3").await;
    let credentials = world.credentials("w3", Role::Worker);
    let old = world.dial(&manager, credentials.clone()).await;
    let mut session = open_session(&old, "").await;
    let session_id = session.message().await.unwrap().unwrap().session_id;
    let task_id = run_on(&manager, "web", "w3").await;
    let new = world.dial(&manager, credentials).await;
    let _resumed = open_session(&new, &session_id).await;

    let mut codes = Vec::new();
    for (channel, text) in [(&new, "new"), (&old, "old")] {
        let tasks = vec![HeldIdentity {
            task_id: task_id.clone(),
            error: text.into(),
            ..HeldIdentity::default()
        }];
        let response = channel.identities().report(IdentityReport { tasks }).await;
        codes.push(response.err().map(|status| status.code()));
        let update = TaskStatusUpdate {
            task_id: task_id.clone(),
            status: Some(TaskStatus {
                state: TaskState::Running.into(),
                message: text.into(),
                ..TaskStatus::default()
            }),
        };
        let request = UpdateTaskStatusRequest::new(&session_id, vec![update]);
        let response = channel.dispatcher().update_task_status(request).await;
        codes.push(response.err().map(|status| status.code()));
    }
    let held = manager.held_identities("").await.unwrap();
    let status = manager.read(|state| state.task(&task_id).unwrap().status.clone());
    assert_eq!([&held[0].error, &status.unwrap().message], ["new", "new"]);
    let rejected = Some(Code::InvalidArgument);
    assert_eq!(codes, [None, None, rejected, rejected]);
    // An incorrect session ID is rejected even on the current connection.
    let request = UpdateTaskStatusRequest::new("wrong", Vec::new());
    let response = new.dispatcher().update_task_status(request).await;
    assert_eq!(response.unwrap_err().code(), Code::InvalidArgument);
    manager.shutdown(DEADLINE).await;
}
