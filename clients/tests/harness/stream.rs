//! Blocking connections to a gateway, over TCP or in memory.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, TcpStream},
    sync::Arc,
    time::Duration,
};

use atoll_gateway::listener::Socket;
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    runtime::Runtime,
};

/// The limit for each read and write, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The capacity of an in-memory connection in each direction, similar to that of a socket.
const BUFFER_BYTES: usize = 256 << 10;

/// A function that serves one connection.
pub(crate) type Serve = dyn Fn(Box<dyn Socket>) -> BoxFuture<'static, ()> + Send + Sync;

/// A gateway to which a test can connect.
#[derive(Clone)]
pub enum Endpoint {
    /// A process at this `HOST:PORT`.
    Tcp(String),
    /// A gateway in the runtime of a [`VirtualCluster`](crate::VirtualCluster).
    Virtual { runtime: Arc<Runtime>, serve: Arc<Serve> },
}

/// A connection. Virtual time passes only while a read or a write waits.
pub enum TestStream {
    Tcp(TcpStream),
    Virtual { stream: DuplexStream, runtime: Arc<Runtime> },
}

impl Endpoint {
    pub fn address(&self) -> &str {
        match self {
            Endpoint::Tcp(address) => address,
            Endpoint::Virtual { .. } => "localhost",
        }
    }

    pub fn connect(&self) -> TestStream {
        match self {
            Endpoint::Tcp(address) => {
                let socket = TcpStream::connect(address).expect("the gateway listens");
                socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
                socket.set_write_timeout(Some(TIMEOUT)).expect("a socket");
                TestStream::Tcp(socket)
            }
            Endpoint::Virtual { runtime, serve } => {
                let (stream, served) = tokio::io::duplex(BUFFER_BYTES);
                runtime.spawn(serve(Box::new(served)));
                TestStream::Virtual { stream, runtime: runtime.clone() }
            }
        }
    }
}

impl TestStream {
    /// Tells the gateway that no further requests follow.
    pub fn close_output(&mut self) {
        let closed = match self {
            TestStream::Tcp(socket) => socket.shutdown(Shutdown::Write),
            TestStream::Virtual { stream, runtime } => wait_for(runtime, stream.shutdown()),
        };
        closed.expect("the connection is open");
    }
}

impl Read for TestStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            TestStream::Tcp(socket) => socket.read(buffer),
            TestStream::Virtual { stream, runtime } => wait_for(runtime, stream.read(buffer)),
        }
    }
}

impl Write for TestStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            TestStream::Tcp(socket) => socket.write(bytes),
            TestStream::Virtual { stream, runtime } => wait_for(runtime, stream.write(bytes)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn wait_for<T>(runtime: &Runtime, transfer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, transfer).await? })
}
