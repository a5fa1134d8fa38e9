//! Testnets and gateway processes for the test targets `smoke` and `processes`.

#![allow(dead_code, reason = "each target uses a part")]

pub mod gateways;
pub mod testnet;
