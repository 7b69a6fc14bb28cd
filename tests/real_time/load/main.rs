//! Load tests on loopback. They belong to the slow tier. The `load` stage of `.ci/run` runs them one at a
//! time, because they measure the memory and latency of their process.

mod formation;
mod head_of_line;
mod packet_flood;
