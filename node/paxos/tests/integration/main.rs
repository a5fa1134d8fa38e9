//! Randomized histories of one register, of locks and of transactions.

mod histories;
mod locks;
mod transactions;
