//! Tests the cluster-wide limit on native tasks.

use super::{policy, web};
use crate::{
    objects::{
        NativePolicy::{Any, NonRoot, Off},
        SetNativeLimit,
        command::Op,
    },
    plan::testing::{World, container},
};

#[test]
fn the_stricter_of_the_native_limit_and_the_nodes_setting_applies() {
    let by_limit = Some("the cluster's --native-tasks limit");
    for (own, limit, user, effective, reason) in [
        ("any", Any, "", Any, None),
        ("any", Off, "1000", Off, by_limit),
        ("any", NonRoot, "", NonRoot, by_limit),
        ("any", NonRoot, "1000", NonRoot, None),
        ("nonroot", Any, "", NonRoot, Some("for this user")),
        ("off", NonRoot, "1000", Off, Some("not supported")),
    ] {
        let case = format!("{own} under {limit}, as {user:?}");
        let mut world = World::new();
        let node = policy(own);
        let limit = limit.into();
        world.apply(Op::SetNativeLimit(SetNativeLimit { limit }));
        assert_eq!(world.state.native_policy(&node), effective, "{case}");
        world.add_node(node);
        let service = world.add_service(web(|spec| container(spec).user = user.to_owned()));
        world.settle();
        let task = world.only(&service);
        assert_eq!(task.node_id.is_empty(), reason.is_some(), "{case}");
        let error = task.status.clone().unwrap().err;
        assert!(
            reason.is_none_or(|reason| error.contains(reason)),
            "{case}: {error}"
        );
    }
}
