//! The engine's description, including the limitations that the gate has found.
//!
//! A limitation is a plugin entry, which tells the scheduler what the engine can't run. It's stored
//! with the description, so it also applies right after the daemon restarts.

use std::sync::Arc;

use waxseal_cluster::{
    objects::{NodeDescription, PluginDescription},
    plan::PLUGIN_TYPE,
};

use crate::context::GateContext;

impl GateContext {
    /// Replaces the description. The limitations stay until their next check.
    pub(crate) fn set_description(&self, mut description: NodeDescription) {
        // The TLS info refers to the gate's root, which is meaningless to the cluster.
        description.tls_info = None;
        self.change_description(|known| {
            let before = known.take().and_then(|it| it.engine).unwrap_or_default();
            let plugins = &mut description.engine.get_or_insert_default().plugins;
            plugins.retain(|plugin| plugin.r#type != PLUGIN_TYPE);
            let limitations = before.plugins.into_iter();
            plugins.extend(limitations.filter(|plugin| plugin.r#type == PLUGIN_TYPE));
            *known = Some(description);
        });
    }

    /// Adds or removes the limitation with this plugin name.
    pub(crate) fn set_limitation(&self, name: &str, applies: bool) {
        let plugin = PluginDescription {
            r#type: PLUGIN_TYPE.to_owned(),
            name: name.to_owned(),
        };
        let has = |known: &NodeDescription| known.engine().plugins.contains(&plugin);
        if self.status.borrow().description.as_deref().is_some_and(has) == applies {
            return;
        }
        self.change_description(|known| {
            if let Some(engine) = known.as_mut().and_then(|node| node.engine.as_mut()) {
                engine.plugins.retain(|other| *other != plugin);
                engine.plugins.extend(applies.then_some(plugin));
            }
        });
    }

    /// Changes the stored description, and publishes it under the same lock.
    pub(crate) fn change_description(&self, change: impl FnOnce(&mut Option<NodeDescription>)) {
        self.change_record(|record| {
            change(&mut record.description);
            let new = record.description.clone().map(Arc::new);
            self.status.send_if_modified(|status| {
                std::mem::replace(&mut status.description, new) != status.description
            });
        });
    }
}
