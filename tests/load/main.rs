//! Nodes under load on loopback. These tests belong to the slow tier: they measure the memory and the latency of their
//! process, so the stage `load` of `.ci/run` runs them one at a time.

mod formation;
mod head_of_line;
mod packet_flood;
