//! Tests the behavior that clients rely on, with recorded exchanges and handwritten scenarios.

mod commits;
mod events;
mod limits;
mod nodes;
mod objects;
mod openapi;
mod recorded_events;
mod stacks;
mod swarm;
mod swarm_updates;
mod system;
mod transcripts;
mod trust;
mod updates;
