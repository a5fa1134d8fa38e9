//! Tests of Lua scripts in a cluster. The sandbox has unit tests, and
//! `testnet/system/test_redis.py` compares scripts with a real Redis.

use std::thread;

use crate::{
    gateways::{RedisGatewayProcess, token},
    testnet::ProcessTestnet,
};

/// Inline commands cannot contain spaces, and these scripts do not need any.
const TRANSFER: &str = "redis.call('set',KEYS[1],redis.call('get',KEYS[1])-1);\
                        return(redis.call('incr',KEYS[2])+redis.call('get',KEYS[1]))";

#[test]
fn scripts_are_transactions_across_gateways_and_obey_permissions() {
    let testnet = ProcessTestnet::shared(3);
    let reader = token(testnet, &["script-reader", "--allow", "read"]);
    let gateways = [(); 2].map(|()| RedisGatewayProcess::open(testnet, &["redis", "map"]));
    let mut client = gateways[0].client();
    client.check(&[("SET lua:from 100", "+OK")]);
    let transfer = format!("EVAL {TRANSFER} 2 lua:from lua:to");
    thread::scope(|scope| {
        for gateway in &gateways {
            let (mut client, transfer) = (gateway.client(), transfer.as_str());
            scope.spawn(move || client.check(&[(transfer, ":100"); 10]));
        }
    });
    client.check(&[
        ("MGET lua:from lua:to", "*2 80 20"),
        ("EVAL redis.call('incr',KEYS[1]);error('x') 1 lua:to", "-ERR user_script:1: x…"),
        ("EVAL redis.call('incr',KEYS[1]);redis.call('get','x') 1 lua:to", "-ERR ATOLL the scr…"),
        ("GET lua:to", "21"),
        ("SELECT 1", "+OK"),
        ("SCRIPT LOAD return(1)", "930269f31393d0be681588b6ab08dccee7d6bb67"),
        ("EVAL_RO return(1) 0", "-ERR ATOLL EVAL requires a strong bucket…"),
        ("SELECT 0", "+OK"),
        (&format!("AUTH {reader}"), "+OK"),
        ("EVAL return(redis.call('get',KEYS[1])) 1 lua:to", "21"),
        (&transfer, "-NOPERM…"),
    ]);
}
