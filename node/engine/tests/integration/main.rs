//! Integration tests of the storage engine: crashes, corruption, I/O errors and concurrent readers.

mod corruption;
mod crashes;
mod threads;
