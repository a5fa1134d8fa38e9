//! `down`: stops the gateway and all nodes of a testnet, and optionally removes it.

use crate::{
    event::{EventSink, TestnetEvent},
    gateway::TestnetGateway,
    start::Launcher,
    state_dir::StateDir,
    stop,
    testnet::{Testnet, TestnetOpenError},
};

/// Stops all nodes. Also deletes the testnet if it is ephemeral or `remove` is set.
///
/// # Errors
/// See [`TestnetOpenError`].
pub async fn down(
    state_dir: &StateDir,
    launcher: &Launcher,
    testnet: &Testnet,
    remove: bool,
    on_event: EventSink<'_>,
) -> Result<(), TestnetOpenError> {
    let lock = testnet.lock(launcher.lock_timeout()).await?;
    TestnetGateway::for_testnet(testnet).stop(launcher.stop_timeout).await?;
    stop::stop(testnet.nodes(), launcher.stop_timeout, on_event).await?;
    if remove || testnet.spec().ephemeral {
        testnet.remove(state_dir, lock)?;
        on_event(TestnetEvent::Removed { dir: testnet.dir().to_owned() });
    }
    Ok(())
}
