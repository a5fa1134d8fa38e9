//! Runs the commands of a connection and returns each reply as soon as it and all earlier ones are
//! complete.
//!
//! Pipelined data commands run in batches, and every other command runs alone. In a strong
//! database, a batch is one group, whose commands [take effect in order](super::pipeline).
//! Elsewhere, the commands that name the same keys form a group and run in order. Those groups run
//! concurrently, and no group writes a key that another one uses.

mod stream;

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{FuturesUnordered, unfold},
};
use tokio::{
    task::{consume_budget, yield_now},
    time::{Instant, sleep_until},
};

use crate::{
    listener::Socket,
    metrics::GATEWAY_METRICS,
    quota::connections::ConnectionHandle,
    redis::{
        RedisGateway,
        budget::MemoryReservation,
        commands::CommandCall,
        error::{CommandResult, RedisResult},
        protocol::RespParser,
        reply::RespReply,
        session::{RedisSession, TOKEN_ENDED},
    },
};
use stream::ClientStream;

/// The maximum number of commands in a batch. It bounds the work done for a client that has gone.
const BATCH_COMMANDS_MAX: usize = 256;

/// The maximum number of keys in a batch of several groups.
const BATCH_KEYS_MAX: usize = 32;

/// A group pauses while this many bytes of its replies wait for the replies of other groups.
const GROUP_REPLY_BYTES_MAX: usize = 64 << 10;

/// The time limit of a connection without a valid token.
const AUTH_TIMEOUT: Duration = Duration::from_secs(60);

struct RedisConnection<'a> {
    session: RedisSession<'a>,
    parser: RespParser,
    stream: ClientStream<'a>,
}

#[derive(Default)]
struct CommandBatch {
    /// True if all commands are in one group, whatever their keys.
    is_ordered: bool,
    groups: Vec<CommandGroup>,
    /// The group of each command, in request order.
    order: Vec<usize>,
    /// The position of the last command that writes.
    last_write: Option<usize>,
    /// The total size of the arguments.
    bytes: usize,
}

#[derive(Default)]
struct CommandGroup {
    keys: BTreeSet<Bytes>,
    writes: bool,
    calls: Vec<Arc<CommandCall>>,
}

/// The progress of a [`CommandGroup`].
#[derive(Default)]
struct GroupProgress {
    is_running: bool,
    /// The number of commands that have run.
    completed: usize,
    /// The last replies, which have not been passed to the stream yet.
    replies: VecDeque<RespReply>,
}

/// Serves a connection until either side ends it.
pub(crate) async fn serve(
    gateway: &RedisGateway,
    socket: Box<dyn Socket>,
    handle: ConnectionHandle,
) -> io::Result<()> {
    let id = gateway.connections_total.fetch_add(1, Relaxed) + 1;
    let mut connection = RedisConnection {
        stream: ClientStream::new(socket, MemoryReservation::new(&handle), &gateway.closing),
        session: RedisSession::new(gateway, handle, id),
        parser: RespParser::default(),
    };
    let mut closing = gateway.closing.subscribe();
    let mut auth_deadline = Instant::now() + AUTH_TIMEOUT;
    // These stay registered between commands, because all connections share their lists of waiters.
    let mut closed = pin!(closing.wait_for(|is_closing| *is_closing).map(drop));
    let mut token_changes = pin!(unfold(gateway.tokens.changes(), |mut changes| async {
        let _ = changes.changed().await;
        Some(((), changes))
    }));
    while connection.is_open() && !connection.stream.is_at_end() {
        let is_unauthenticated = connection.session.login.is_none();
        tokio::select! { biased;
            () = &mut closed => break,
            () = async { sleep_until(auth_deadline).await }, if is_unauthenticated => return Ok(()),
            _ = token_changes.next() => {
                if connection.session.has_token_ended() {
                    return connection.stream.close(Some(TOKEN_ENDED)).await;
                }
                continue;
            }
            () = connection.stream.transfer(true) => {}
        }
        if !is_unauthenticated {
            auth_deadline = Instant::now() + AUTH_TIMEOUT;
        }
        if let Err(fatal) = connection.process_input().await {
            return connection.stream.close(Some(fatal)).await;
        }
        // As in Redis, all ready connections run their commands before any of them sends its
        // replies. A client with several connections then wakes up only once.
        if connection.stream.has_output() {
            yield_now().await;
        }
    }
    connection.stream.close(None).await
}

impl RedisConnection<'_> {
    fn is_open(&self) -> bool {
        !self.session.has_quit && !self.stream.is_gone()
    }

    /// Runs all complete commands in the input. An error closes the connection.
    async fn process_input(&mut self) -> RedisResult {
        self.session.gateway.tokens.wait_if_overdue().await;
        let mut batch = CommandBatch::default();
        while self.is_open() {
            let parsed = match self.parser.next(&mut self.stream.input) {
                Ok(Some(parsed)) => parsed,
                Ok(None) if batch.order.is_empty() => break,
                Ok(None) => {
                    self.run_batch(&mut batch, self.parser.is_in_command()).await?;
                    continue; // more input may have arrived
                }
                Err(malformed) => {
                    return self.run_batch(&mut batch, false).await.and(Err(malformed));
                }
            };
            let looked_up = match parsed {
                Ok(argv) => self.session.look_up_token(&argv).await.map(|()| argv),
                Err(excess) => Err(excess),
            };
            match looked_up.and_then(|argv| self.session.admit(argv)) {
                Ok(call) if call.is_data_command() && self.session.multi.is_none() => {
                    if batch.order.is_empty() && self.stream.input.is_empty() {
                        self.run_single(call).await?;
                        continue;
                    }
                    if !batch.accepts(&call) {
                        self.run_batch(&mut batch, true).await?;
                    }
                    if batch.order.is_empty() {
                        batch.is_ordered = self.session.orders_pipelines().await;
                    }
                    batch.push(call);
                }
                other => {
                    self.run_batch(&mut batch, true).await?;
                    if self.stream.is_gone() {
                        break;
                    }
                    let right = other.as_ref().ok().and_then(CommandCall::right);
                    let started = Instant::now();
                    let run = Box::pin(self.session.run_alone(other));
                    let reply = self.stream.transfer_during(run).await;
                    GATEWAY_METRICS.record_command(right, reply.is_err(), started.elapsed());
                    self.stream.track(&self.session, self.parser.bytes);
                    self.stream.push(reply.into(), None, false).await?;
                    self.stream.wait_for_capacity().await?;
                }
            }
            consume_budget().await;
        }
        self.run_batch(&mut batch, false).await?;
        self.session.pipeline.get_mut().end();
        self.stream.track(&self.session, self.parser.bytes);
        self.stream.update_reservation(0)
    }

    /// Runs a data command that is not part of a pipeline, and therefore needs no groups.
    async fn run_single(&mut self, call: CommandCall) -> RedisResult {
        let RedisConnection { session, parser, stream } = self;
        stream.track(session, parser.bytes + call.argument_bytes());
        let calls = [Arc::new(call)];
        let started = Instant::now();
        let mut replies = stream.transfer_during(pin!(session.run_leading(&calls))).await;
        let reply = RespReply::from(replies.pop().expect("one reply per command"));
        let is_error = matches!(reply, RespReply::Error(_));
        GATEWAY_METRICS.record_command(calls[0].right(), is_error, started.elapsed());
        stream.push(reply, Some(&calls[0]), false).await?;
        stream.wait_for_capacity().await
    }

    /// Runs and empties a batch. If the client goes away, no further command starts.
    /// `has_next` is true if a further command, or a part of one, has left the input.
    async fn run_batch(&mut self, batch: &mut CommandBatch, has_next: bool) -> RedisResult {
        let CommandBatch { is_ordered, groups, order, last_write, bytes } = std::mem::take(batch);
        let RedisConnection { session, parser, stream } = self;
        stream.track(session, parser.bytes + bytes);
        if order.is_empty() {
            return Ok(());
        }
        let session = &*session;
        let groups = &groups;
        let mut progress: Vec<_> = groups.iter().map(|_| GroupProgress::default()).collect();
        let mut running = FuturesUnordered::new();
        let started = Instant::now();
        for (position, next) in order.into_iter().enumerate() {
            while progress[next].replies.is_empty() && !stream.is_gone() {
                for (index, group) in progress.iter_mut().enumerate() {
                    let calls = &groups[index].calls[group.completed..];
                    if !group.is_running && !calls.is_empty() && !group.is_full() {
                        group.is_running = true;
                        running.push(async move {
                            let replies = if is_ordered {
                                Box::pin(session.run_next_step(calls)).await
                            } else {
                                session.run_leading(calls).await
                            };
                            (index, replies)
                        });
                    }
                }
                let (index, replies) =
                    stream.transfer_during(running.next()).await.expect("group `next` is running");
                progress[index].complete(replies);
            }
            let group = &mut progress[next];
            let in_group = group.completed - group.replies.len();
            let Some(reply) = group.replies.pop_front() else { break };
            let call = &groups[next].calls[in_group];
            let is_error = matches!(reply, RespReply::Error(_));
            GATEWAY_METRICS.record_command(call.right(), is_error, started.elapsed());
            let precedes_write = has_next || last_write > Some(position);
            stream.push(reply, Some(call), precedes_write).await?;
            if stream.is_full() {
                // commands in progress must not time out while the client is slow to read
                while let Some((index, replies)) = stream.transfer_during(running.next()).await {
                    progress[index].complete(replies);
                }
                stream.wait_for_capacity().await?;
            }
        }
        // a command that writes several keys separately must not stop halfway
        while running.next().await.is_some() {}
        Ok(())
    }
}

impl CommandBatch {
    /// Returns true if a command may join the batch.
    fn accepts(&self, call: &CommandCall) -> bool {
        let keys = self.group_keys(call);
        let others = || self.groups.iter().filter(|group| group.keys != keys);
        let total = keys.len() + others().map(|group| group.keys.len()).sum::<usize>();
        let conflicts = |group: &CommandGroup| {
            (call.writes() || group.writes) && !group.keys.is_disjoint(&keys)
        };
        self.order.len() < BATCH_COMMANDS_MAX && total <= BATCH_KEYS_MAX && !others().any(conflicts)
    }

    /// Returns the keys that identify the group of a command.
    fn group_keys(&self, call: &CommandCall) -> BTreeSet<Bytes> {
        if self.is_ordered { BTreeSet::new() } else { call.keys().cloned().collect() }
    }

    fn push(&mut self, call: CommandCall) {
        let keys = self.group_keys(&call);
        if call.writes() {
            self.last_write = Some(self.order.len());
        }
        let index = self.groups.iter().position(|group| group.keys == keys).unwrap_or_else(|| {
            self.groups.push(CommandGroup { keys, ..CommandGroup::default() });
            self.groups.len() - 1
        });
        self.bytes += call.argument_bytes();
        self.groups[index].writes |= call.writes();
        self.groups[index].calls.push(Arc::new(call));
        self.order.push(index);
    }
}

impl GroupProgress {
    fn complete(&mut self, replies: Vec<CommandResult>) {
        self.is_running = false;
        self.completed += replies.len();
        self.replies.extend(replies.into_iter().map(RespReply::from));
    }

    fn is_full(&self) -> bool {
        self.replies.iter().map(RespReply::bytes).sum::<usize>() > GROUP_REPLY_BYTES_MAX
    }
}
