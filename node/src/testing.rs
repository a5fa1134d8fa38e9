//! Fault injection for running nodes and tests. The deliberate bugs for the simulator are in
//! [`crate::mutation`].

pub mod damage;
pub mod faults;
pub mod faulty_store;
