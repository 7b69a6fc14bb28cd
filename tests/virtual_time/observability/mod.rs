//! Logs and metrics for operators.

mod logs;
mod member_states;
mod operator_warnings;
mod recipients;
