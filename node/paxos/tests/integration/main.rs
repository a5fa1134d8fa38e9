//! Randomized histories of one register, of locks and of transactions.

mod ballot;
mod collection;
mod histories;
mod locks;
mod majority;
mod proposer;
mod recovery;
mod transactions;
