//! Compares the current code with the fixtures of each release: the stored files, and the messages of Raft.

// The unit tests that check the other messages have this module name too, so one filter selects them all.
#[path = "formats/mod.rs"]
mod released;
