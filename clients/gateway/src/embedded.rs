//! Isolates gateways that run in a node's process from that node.
//!
//! | resource | protection of the node |
//! |---|---|
//! | threads | the gateways have their own runtime |
//! | panics | [`is_gateway_thread`] tells the panic hook not to abort the process |
//! | CPU time | scripts run at a lower scheduling priority |
//! | file descriptors | connections use at most half of them |

use std::{
    cell::Cell,
    io,
    num::NonZeroUsize,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use tokio::runtime::{Builder, Handle};

use crate::quota::Quotas;

const THREAD_NAME: &str = "atoll-gateway";

static IS_EMBEDDED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_GATEWAY_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Runs the future that `main` returns on a new runtime with the given number of threads, and
/// returns that runtime's handle. It must be called before any gateway has started.
///
/// # Errors
/// Fails if a thread cannot be created.
pub fn spawn<F: Future<Output = ()>>(
    threads: NonZeroUsize,
    main: impl FnOnce() -> F + Send + 'static,
) -> io::Result<Handle> {
    IS_EMBEDDED.store(true, Relaxed);
    Quotas::of_process(); // It adjusts the limit on open files, which the node raises further.
    let mut builder = match threads.get() {
        1 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let mark_thread = || IS_GATEWAY_THREAD.set(true);
    builder.worker_threads(threads.get()).thread_name(THREAD_NAME).on_thread_start(mark_thread);
    let runtime = builder.enable_all().build()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
        mark_thread();
        runtime.block_on(main());
    })?;
    Ok(handle)
}

/// Returns true if the calling thread belongs to the embedded gateways.
pub fn is_gateway_thread() -> bool {
    IS_GATEWAY_THREAD.get()
}

/// Returns true if the gateways share their process with a node.
pub(crate) fn is_embedded() -> bool {
    IS_EMBEDDED.load(Relaxed)
}

/// Prepares the calling thread for running scripts.
pub(crate) fn enter_script_thread() {
    IS_GATEWAY_THREAD.set(true);
    // Only Linux keeps a priority for each thread. At this one, all script threads together weigh
    // about as much as one thread of the node.
    if cfg!(target_os = "linux") && is_embedded() {
        let _ = rustix::process::nice(10); // a failure leaves the priority unchanged
    }
}
