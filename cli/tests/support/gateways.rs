//! The gateways of a testnet.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
};

use atoll_client_tests::{Endpoint, HttpTestClient, RedisEndpoint, RedisTestClient};
use serde_json::Value;

use super::testnet::{ProcessTestnet, TIMEOUT, until};

/// Returns a client of a testnet's HTTP gateway.
pub fn http_client(testnet: &ProcessTestnet) -> HttpTestClient {
    let env: Value =
        serde_json::from_str(&testnet.ok(&["testnet", "env", "-o", "json"])).expect("a document");
    let curl =
        std::fs::read_to_string(env["curl"].as_str().expect("a file")).expect("the file exists");
    let token = curl.split_once("Bearer ").expect("a token").1.trim_end_matches(['"', '\n']);
    let address = env["http"].as_str().and_then(|url| url.strip_prefix("http://"));
    let endpoint = Endpoint::Tcp(address.expect("a URL").to_owned());
    let gateway = HttpTestClient { endpoint, token: token.to_owned() };
    // The gateway caches buckets for a minute, and it started before the default bucket's
    // timeout was set.
    until("the gateway has read the buckets again", || gateway.get("/v1/buckets").status == 200);
    gateway
}

/// Runs `atoll serve token create` with these arguments, and returns the token.
pub fn token(testnet: &ProcessTestnet, arguments: &[&str]) -> String {
    testnet.ok(&[&["serve", "token", "create"], arguments].concat()).trim().to_owned()
}

/// An `atoll serve --redis` process and a token with all permissions.
pub struct RedisGatewayProcess {
    process: Child,
    gateway: RedisEndpoint,
}

impl RedisGatewayProcess {
    /// Serves buckets of these kinds, named after them, or the default database if there are none.
    pub fn open(testnet: &ProcessTestnet, kinds: &[&str]) -> RedisGatewayProcess {
        for kind in kinds {
            match *kind {
                "redis" | "redis-large" => {} // The gateway creates these.
                "map" => {
                    let layout = ["--sorted", "--index", "z", "--timeout", TIMEOUT];
                    testnet
                        .ok(&[&["bucket", "create", "map", "--kind", "map"][..], &layout].concat());
                }
                _ => testnet.create_bucket(kind, kind),
            }
        }
        let databases = if kinds.is_empty() { "redis".into() } else { kinds.join(",") };
        RedisGatewayProcess::serve(testnet, &databases)
    }

    pub fn serve(testnet: &ProcessTestnet, databases: &str) -> RedisGatewayProcess {
        let name = rand::random::<u64>().to_string();
        let token = token(testnet, &[&name, "--allow", "manage", "--use", "timeout 30s"]);
        let serve = ["serve", "--redis", "127.0.0.1:0", "--databases", databases, "-o", "plain"];
        let mut process =
            testnet.command(&serve).stdout(Stdio::piped()).spawn().expect("the command runs");
        let mut url = String::new();
        BufReader::new(process.stdout.as_mut().expect("piped"))
            .read_line(&mut url)
            .expect("a line");
        let endpoint = Endpoint::Tcp(url.trim().replace("redis://", ""));
        RedisGatewayProcess { process, gateway: RedisEndpoint { endpoint, token } }
    }

    pub fn client(&self) -> RedisTestClient {
        self.gateway.client()
    }
}

impl Drop for RedisGatewayProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
