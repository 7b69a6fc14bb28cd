//! Builds the agent, which is the standalone node of the CLI, from a settings file and from variables.

use memberlist_protocol::config::ConfigError;
use memberlist_protocol::keyring::Keys;

use crate::assembly::builder::ClusterBuilder;

pub use crate::assembly::environment::mistakes::{AGENT_VARIABLES, is_unknown_variable, stray_character};
pub use crate::assembly::environment::written_keys::WrittenKeys;
pub use crate::assembly::environment::{builder_from_variables, parse_dead_retention};
pub use crate::runtime::text_file::{decode_text, read_text_file};

/// Marks a configured builder as that of `memberlist agent`.
pub fn for_agent(mut builder: ClusterBuilder) -> ClusterBuilder {
    builder.plan.is_agent = true;
    // The agent needs no drain file, because it saves the tag `drain` with its other tags.
    builder.plan.drain_store = None;
    builder
}

/// Returns the errors in the builder's arguments with which a start would fail, apart from those in its `Config`.
pub fn start_errors(builder: &ClusterBuilder) -> Vec<ConfigError> {
    let plan = &builder.plan;
    let address_error = match &plan.argument_error {
        Some(error) => Some(error.clone()),
        None => plan.check_addresses().err(),
    };
    plan.setting_errors().chain(address_error).collect()
}

/// Returns why a node would not start with these contents of its keyring file.
pub fn keyring_error(contents: &[u8]) -> Option<String> {
    Keys::decode(contents).err().map(|error| error.to_string())
}
