//! Integration tests of the storage engine: crashes, I/O errors and concurrent readers.

mod crashes;
mod threads;
