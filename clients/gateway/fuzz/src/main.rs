//! A libFuzzer target that sends each input to a gateway as the bytes of one connection.
//!
//! The gateway runs in this process and uses a real cluster, so inputs reach the request handlers
//! as well as the parsers. libFuzzer aborts on every panic, including one that the gateway would
//! contain. `testnet/system/test_fuzz.py` starts the cluster and sets these environment variables:
//!
//! | Variable | Meaning |
//! |---|---|
//! | `FUZZ_PROTOCOL` | `http` or `redis` |
//! | `FUZZ_PROFILE` | The cluster profile |
//! | `FUZZ_TOKEN` | Replaces `$TOKEN` in an input |
//! | `FUZZ_DATABASES` | The Redis databases, separated by commas |

#![no_main]

use std::{env, future::pending, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use atoll_client::{Client, Profile};
use atoll_gateway::{
    http::{self, HttpGateway},
    redis::{self, RedisGateway},
    tokens::TokenStore,
};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
    time::timeout,
};

/// The time after which a connection is abandoned, because its input is incomplete or has started
/// a stream.
const CONNECTION_TIMEOUT: Duration = Duration::from_millis(30);

/// The last request of each HTTP connection. Closing the socket instead would cancel the handler.
const FINAL_REQUEST: &[u8] = b"GET /livez HTTP/1.0\r\n\r\n";

libfuzzer_sys::fuzz_target!(|input: &[u8]| TARGET.with(|target| target.run(input)));

thread_local! {
    /// Leaked, because a runtime cannot be dropped during the destruction of its thread.
    static TARGET: &'static FuzzTarget = Box::leak(Box::new(FuzzTarget::start()));
}

/// A gateway that makes progress only during [`FuzzTarget::run`], so that its coverage is
/// attributed to the current input.
struct FuzzTarget {
    runtime: Runtime,
    address: SocketAddr,
    is_http: bool,
    token: String,
}

impl FuzzTarget {
    fn start() -> FuzzTarget {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let is_http = setting("FUZZ_PROTOCOL") == "http";
        let address = runtime.block_on(start_gateway(is_http));
        FuzzTarget { runtime, address, is_http, token: setting("FUZZ_TOKEN") }
    }

    fn run(&self, input: &[u8]) {
        let mut request = replace(input, b"$TOKEN", self.token.as_bytes());
        if self.is_http {
            // `$LENGTH` keeps Content-Length correct while the body is mutated
            let head_end = find(&request, b"\r\n\r\n").map_or(request.len(), |index| index + 4);
            let length = (request.len() - head_end).to_string();
            request = [&replace(&request, b"$LENGTH", length.as_bytes()), FINAL_REQUEST].concat();
        }
        self.runtime.block_on(async {
            let mut socket = TcpStream::connect(self.address).await.expect("the gateway listens");
            // a reset leaves no socket in TIME_WAIT, which would exhaust the ephemeral ports
            socket.set_zero_linger().expect("a valid socket option");
            let exchange = async {
                socket.write_all(&request).await?;
                if !self.is_http {
                    socket.shutdown().await?;
                }
                io::copy(&mut (&mut socket).take(64 << 20), &mut io::sink()).await
            };
            // the gateway may close the connection at any point
            let _ = timeout(CONNECTION_TIMEOUT, exchange).await;
        });
    }
}

async fn start_gateway(is_http: bool) -> SocketAddr {
    let path = PathBuf::from(setting("FUZZ_PROFILE"));
    let profile = Profile::load(&path).expect("a valid profile");
    let client = Arc::new(Client::connect(&profile).await.expect("the cluster is up"));
    let tokens = TokenStore::start(client.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("a bound socket");
    if is_http {
        let gateway = HttpGateway::new(client, tokens, Vec::new(), None);
        tokio::spawn(http::serve(gateway, listener, Box::pin(pending())));
    } else {
        let databases = setting("FUZZ_DATABASES").split(',').map(str::to_owned).collect();
        let gateway = RedisGateway::new(client, tokens, databases).await.expect("the buckets");
        tokio::spawn(redis::serve(gateway, listener, None, Box::pin(pending())));
    }
    address
}

fn setting(name: &str) -> String {
    env::var(name).unwrap_or_else(|_| panic!("{name} is not set; run testnet/system/test_fuzz.py"))
}

fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|window| window == pattern)
}

/// Replaces the first occurrence of `pattern`.
fn replace(bytes: &[u8], pattern: &[u8], replacement: &[u8]) -> Vec<u8> {
    match find(bytes, pattern) {
        Some(index) => [&bytes[..index], replacement, &bytes[index + pattern.len()..]].concat(),
        None => bytes.to_vec(),
    }
}
