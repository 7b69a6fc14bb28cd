//! The node's settings for the states of keyed actors. Only the crate `services` acts on them.

#[derive(Default)]
pub(crate) struct StateSettings {
    pub(crate) machine: Option<String>,
    pub(crate) accepts_unreadable: bool,
}
