//! Finds the options that a service's nodes ignore, because their Docker Engines are too old.

use std::collections::BTreeSet;

use waxseal_api_types::{
    WarningCode as Code,
    findings::{Finding, Severity},
};
use waxseal_cluster::{
    State, abridged, is_final,
    objects::{Service, TaskState, service_spec::Mode},
    observed_state,
    plan::{EngineOption, ignored_options, is_wanted},
    service_name,
};

use crate::health::{Refine, finding};

const MAX_NAMED_NODES: usize = 3;

pub(super) fn ignored(state: &State, service: &Service) -> Option<Finding> {
    let is_global = matches!(service.spec().mode, Some(Mode::Global(_)));
    let (mut options, mut nodes) = (Vec::<&EngineOption>::new(), BTreeSet::new());
    let mut is_skipped = false;
    for task in state.tasks_of_service(&service.id) {
        let is_live =
            is_wanted(task) && !is_final(task) && observed_state(task) >= TaskState::Assigned;
        let Some(node) = state.node(&task.node_id).filter(|_| is_live) else {
            continue;
        };
        let mut found = ignored_options(task.spec(), node);
        if is_global && task.spec != service.spec().task {
            let mut wanted = ignored_options(service.spec().task(), node);
            wanted.retain(|option| option.is_required);
            let container = service.spec().task().container();
            is_skipped |= !wanted.is_empty() && task.spec().container() != container;
            found.append(&mut wanted);
        }
        if !found.is_empty() {
            nodes.insert(state.node_label(node));
        }
        for option in found {
            if !options.iter().any(|known| known.name == option.name) {
                options.push(option);
            }
        }
    }
    // These versions sort correctly as text.
    let needed = options.iter().map(|option| option.since).max()?;
    let nodes = abridged(&Vec::from_iter(nodes), MAX_NAMED_NODES);
    let names = Vec::from_iter(options.iter().map(|option| option.name)).join(", ");
    let name = service_name(service);
    let mut text = format!(
        "service {name} runs on {nodes} without these options, because Docker Engine is too old \
         there: {names}"
    );
    if is_skipped {
        text += "; updates skip nodes whose engine is too old";
    }
    let found = finding(Code::OptionIgnored, text).fix(format!(
        "upgrade Docker Engine on {nodes} to {needed} or later, or remove the options from the \
         service"
    ));
    Some(if options.iter().any(|option| option.is_required) {
        found
    } else {
        found.severity(Severity::Notice)
    })
}
