//! Scheduled jobs, with and without a register.
