//! Checks that each rule which protects data is tested: the mutation that violates it must fail a
//! test or a scripted scenario.

mod alter;
mod damage;
mod datacenter_moves;
mod feed;
mod find;
mod gc;
mod moving;
mod relays;
mod rows;
mod staleness;
mod strong;
mod wan_repair;
