//! Rejects a service whose tasks wouldn't fit in a command, because it would never get any.

use prost::Message;
use time::OffsetDateTime;

use super::{MAX_TASK_BYTES, Place, build_task, homes::MAX_HOME_BYTES};
use crate::{
    Refusal, State,
    objects::{Service, ServiceSpec, references::payloads_of},
};

/// Space for the IDs, numbers, times, and home that the leader adds to a new task.
const FIXED_BYTES: usize = 1024 + MAX_HOME_BYTES;
/// Space for what a task inherits from its predecessor about one secret or config.
const REFERENCE_BYTES: usize = 128;
/// Space for a port's assigned number, in addition to a second copy of the port's settings.
const PORT_BYTES: usize = 16;

impl State {
    /// Checks that every task of a new or stored spec would be at most [`MAX_TASK_BYTES`].
    ///
    /// # Errors
    /// Returns [`Refusal::Invalid`].
    pub fn check_task_size(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let bytes = self.largest_task_bytes(spec)?;
        if bytes <= MAX_TASK_BYTES {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "each task of this service would have a size of {} KiB, but the limit is {} KiB",
            bytes.div_ceil(1024),
            MAX_TASK_BYTES / 1024
        ))
        .hint("move large environment variables, arguments, or labels into configs or secrets"))
    }

    fn largest_task_bytes(&self, spec: &ServiceSpec) -> Result<usize, Refusal> {
        // A stored spec only refers to its credentials, but a command contains them.
        let credentials = self.registry_auth(spec.task()).map_or(0, |auth| auth.len());
        let references = payloads_of(spec.task()).count() * REFERENCE_BYTES;
        let ports = spec.endpoint().ports.iter();
        let ports: usize = ports.map(|port| port.encoded_len() + PORT_BYTES).sum();
        let mut spec = spec.clone();
        self.restrict_spec(&mut spec);
        let service = Service {
            spec: Some(spec),
            ..Service::default()
        };
        let (cluster, now) = (self.cluster.as_deref(), OffsetDateTime::UNIX_EPOCH);
        let task = build_task(&service, cluster, &Place::Slot(1), String::new(), now)?;
        Ok(task.encoded_len() + FIXED_BYTES + credentials + references + ports)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        objects::{
            ChangeTasks, EndpointSpec, PortConfig, TaskState, command::Op,
            container_spec::PullOptions, port_config::PublishMode, task_change::Change,
        },
        plan::orchestrate,
        testing::{bootstrapped, create_secret, create_service, run, service_spec},
    };

    fn with_variable(mut spec: ServiceSpec, bytes: usize) -> ServiceSpec {
        let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
        container.env = vec!["x".repeat(bytes)];
        spec
    }

    /// Applies the orchestrator's plan, and returns how many tasks it created.
    fn plan_tasks(state: &mut State, id: char) -> usize {
        let now = OffsetDateTime::from_unix_timestamp(2_000_000_000).unwrap();
        let changes = orchestrate(state, now, &mut || id.to_string().repeat(25)).changes;
        let created = (changes.iter()).filter(|it| matches!(it.change, Some(Change::Create(_))));
        let count = created.count();
        run(state, Op::ChangeTasks(ChangeTasks { changes })).unwrap();
        count
    }

    #[test]
    fn a_spec_whose_tasks_are_too_large_is_rejected() {
        let spec = with_variable(service_spec("web", &[], &[]), 1_200_000);
        let text = bootstrapped().check_task_size(&spec).unwrap_err();
        let text = text.to_string();
        assert!(text.contains("KiB, but the limit is 1024 KiB"), "{text}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn the_largest_accepted_spec_gets_a_task_and_a_replacement(
            secrets in 0..=500usize,
            ports in 0..200u32,
            credentials in 0..16_000usize,
        ) {
            let mut state = bootstrapped();
            let ids = Vec::from_iter((0..secrets).map(|number| format!("{number:025}")));
            for id in &ids {
                run(&mut state, create_secret(id, id, b"x")).unwrap();
            }
            let references = Vec::from_iter(ids.iter().map(|id| (id.as_str(), id.as_str())));
            let mut spec = service_spec("web", &references, &[]);
            let port = |number| PortConfig {
                target_port: number,
                published_port: number,
                publish_mode: PublishMode::Host.into(),
                ..PortConfig::default()
            };
            spec.endpoint = Some(EndpointSpec {
                ports: (1..=ports).map(port).collect(),
                ..EndpointSpec::default()
            });
            let container = spec.task.as_mut().unwrap().container.as_mut().unwrap();
            container.pull_options = Some(PullOptions { registry_auth: "a".repeat(credentials) });
            let base = 100_000;
            let bytes = state.largest_task_bytes(&with_variable(spec.clone(), base)).unwrap();
            let most = base + MAX_TASK_BYTES - bytes;
            prop_assert!(state.check_task_size(&with_variable(spec.clone(), most + 1)).is_err());
            let spec = with_variable(spec, most);
            prop_assert_eq!(state.check_task_size(&spec), Ok(()));

            run(&mut state, create_service(&"s".repeat(25), spec)).unwrap();
            prop_assert_eq!(plan_tasks(&mut state, 'a'), 1);
            let mut failed = (**state.tasks().next().unwrap()).clone();
            failed.status.as_mut().unwrap().set_state(TaskState::Failed);
            state.set_task(&failed.id.clone(), Some(failed));
            prop_assert_eq!(plan_tasks(&mut state, 'b'), 1);
        }
    }
}
