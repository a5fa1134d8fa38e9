//! Everything that exists to break a node on purpose: fault injection for running nodes and tests, and mutations for the simulator.

pub mod damage;
pub mod faults;
pub mod faulty_store;
pub mod mutation;
pub mod short_paths;
