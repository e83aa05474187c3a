//! Tests the cluster-wide limit on native tasks.

use super::{policy, web};
use crate::{
    RELEASE_0_4_LEVEL, feature_level_plugin,
    objects::{
        NativePolicy::{Any, NonRoot, Off},
        PluginDescription, SetNativeLimit,
        command::Op,
        nodes::PLUGIN_TYPE,
    },
    plan::testing::{World, container, engine},
};

#[test]
fn the_stricter_of_the_native_limit_and_the_nodes_setting_applies() {
    let (new, old) = (RELEASE_0_4_LEVEL, RELEASE_0_4_LEVEL - 1);
    let by_limit = Some("the cluster's --native-tasks limit");
    for (own, level, limit, user, effective, reason) in [
        ("any", new, Any, "", Any, None),
        ("any", new, Off, "1000", Off, by_limit),
        ("any", new, NonRoot, "", NonRoot, by_limit),
        ("any", new, NonRoot, "1000", NonRoot, None),
        ("nonroot", new, Any, "", NonRoot, Some("for this user")),
        ("off", new, NonRoot, "1000", Off, Some("not supported")),
        ("any", old, NonRoot, "1000", Off, by_limit),
        ("nonroot", old, NonRoot, "1000", NonRoot, None),
    ] {
        let case = format!("{own} at level {level} under {limit}, as {user:?}");
        let mut world = World::new();
        let mut node = policy(own);
        engine(&mut node).plugins.push(PluginDescription {
            r#type: PLUGIN_TYPE.to_owned(),
            name: feature_level_plugin(level),
        });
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
