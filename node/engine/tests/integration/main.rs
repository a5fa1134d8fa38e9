//! Integration tests of the storage engine: crashes, corruption, I/O errors, concurrent readers
//! and the costs of large stores.

mod cached_disk;
mod corruption;
mod crashes;
mod large_stores;
mod rows;
mod threads;
