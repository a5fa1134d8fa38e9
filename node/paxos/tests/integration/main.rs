//! Randomized histories of one register, of locks and of transactions.

mod ballot;
mod histories;
mod home;
mod locks;
mod majority;
mod recovery;
mod transactions;
