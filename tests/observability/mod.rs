//! What a node tells its operator: logs and metrics.

mod logs;
mod member_states;
mod operator_warnings;
mod recipients;
