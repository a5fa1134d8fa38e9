//! Range reads and batches of a register client; see [`crate::rows`].

use std::{cell::RefCell, time::Duration};

use atoll_antientropy::ReadValue;
use atoll_check::{HistoryEvent, Op, RegisterOperation, RegisterReply as HistoryReply};
use atoll_ring::{ConsistencyLevel, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    Channel, Envelope, ReadResponse, Reply, Request, Role, WriteRequest, WriteResponse,
    range::{Interval, Intervals, RangeRequest, RangeRow},
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;

use super::{FIRST_CLIENT_ID, RESPONSE_GRACE, RegisterClient, RegisterRequest, levels, on_failure};
use crate::{profile, rows, world::SimWorld};

impl RegisterClient {
    /// Sometimes sends a range read or a batch in place of a request for a row. Returns true if it
    /// has done so.
    pub(super) async fn send_for_rows(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
    ) -> bool {
        let is_row = world.borrow().cluster.bucket(&planned.key).is_sorted();
        if !is_row || self.session_tokens.is_some() || self.rng.happens(400) {
            return false;
        }
        let Some(quorum) = world.borrow().cluster.resolve(&planned.quorum, &planned.key) else {
            return false;
        };
        let names = row_names(&world.borrow());
        match planned.op_kind {
            RegisterOperation::Get => self.scan(world, planned, &quorum, &names).await,
            _ => self.batch(world, planned, &quorum, &names).await,
        }
        true
    }

    async fn scan(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
        quorum: &Quorum,
        names: &[String],
    ) {
        let request = rows::draw_request(&mut self.rng, names);
        let mut request = RangeRequest {
            quorum: planned.quorum,
            repair: planned.repair,
            max_staleness_ms: planned.max_staleness_ms,
            ..request
        };
        loop {
            let requested = rows::requested(&request);
            let gets = names.iter().filter(|name| requested.contains(name.as_bytes()));
            let gets = gets.map(|name| RegisterRequest { key: name.clone(), ..planned.clone() });
            let gets = self.begin_all(&mut world.borrow_mut(), gets.collect(), quorum);
            let reply = self.call(world, planned, Request::Range(request.clone())).await;
            let world = &mut world.borrow_mut();
            let Some(Reply::Range(page)) = reply else {
                return gets.iter().for_each(|(op, _)| end(world, *op, HistoryReply::NoResponse));
            };
            let (covered, mut rows) = rows::check_page(world, &request, &page);
            for (op, get) in gets {
                let reply = match rows.remove(get.key.as_bytes()) {
                    Some(RangeRow { context, expires_ms, reading, .. }) => {
                        let receipt = page.receipt.clone();
                        self.on_read(
                            world,
                            op,
                            &get,
                            ReadResponse { context, receipt, expires_ms, reading },
                        )
                    }
                    None if covered.contains(get.key.as_bytes()) => {
                        HistoryReply::Found { values: Default::default(), context: false }
                    }
                    None => HistoryReply::NoResponse,
                };
                let is_covered = matches!(reply, HistoryReply::Found { .. });
                end(world, op, reply);
                if let Some(staleness) = page.receipt.staleness.filter(|_| is_covered) {
                    let age_us = staleness.age_micros;
                    world.recorder.event(HistoryEvent::ProvenAge { op, age_us });
                }
            }
            if page.next.is_empty() || self.rng.happens(250) {
                return;
            }
            request.page = page.next;
        }
    }

    /// Sends the planned write together with writes of up to three other rows.
    async fn batch(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
        quorum: &Quorum,
        names: &[String],
    ) {
        let mut writes = vec![planned.clone()];
        for _ in 0..self.rng.below(4) {
            let key = self.rng.choose(names);
            let issued = world.borrow().issued_contexts[&key].last().cloned();
            let context_source = issued.map(|issued| (issued.op, issued.context));
            let op_kind = match context_source.is_some() && self.rng.happens(600) {
                true => RegisterOperation::Delete,
                false => RegisterOperation::Put,
            };
            if writes.iter().all(|write| write.key != key) {
                writes.push(RegisterRequest { key, op_kind, context_source, ..planned.clone() });
            }
        }
        let writes = self.begin_all(&mut world.borrow_mut(), writes, quorum);
        let single = |(op, write): &(Op, RegisterRequest)| match write.request(
            write.key.clone().into(),
            *op,
            0,
            None,
        ) {
            Request::Write(request) => request,
            other => unreachable!("{other:?} is not a write"),
        };
        let to_row = |write: WriteRequest| BatchRow {
            sort_key: write.key,
            context: write.context,
            change: write.operation,
        };
        let request = WriteRequest {
            key: row_key::batch_of(&rows::record_key("")),
            context: Bytes::new(),
            operation: row_batch::encode(&Vec::from_iter(writes.iter().map(single).map(to_row))),
            ..single(&writes[0])
        };
        let reply = self.call(world, planned, Request::Write(request)).await;
        let world = &mut world.borrow_mut();
        world.stats.batches += u64::from(matches!(reply, Some(Reply::Written(_))));
        for (op, write) in writes {
            let outcome = match &reply {
                Some(Reply::Written(stored)) => {
                    let stored = WriteResponse { context: Bytes::new(), ..stored.clone() };
                    self.on_written(world, op, &write, quorum, stored)
                }
                Some(Reply::Failed(failure)) => on_failure(world, &write, failure).0,
                _ => HistoryReply::NoResponse,
            };
            end(world, op, outcome);
            if let Some(Reply::Written(stored)) = reply.as_ref().filter(|_| quorum.dw() == 0) {
                world.track_unsynced_write(op, &write.key, stored.dot);
            }
        }
    }

    /// Checks, once the cluster has converged, that each owner's value index lists exactly its
    /// rows.
    pub async fn check_value_indexes(&mut self, world: &RefCell<SimWorld>) {
        let Some(key) = row_names(&world.borrow()).pop() else { return };
        let owners = world.borrow().cluster.owners(&key);
        for owner in owners {
            let planned = RegisterRequest {
                key: key.clone(),
                op_kind: RegisterOperation::Get,
                via: Some(owner),
                context_source: None,
                quorum: QuorumRequest { r: Some(ConsistencyLevel::Count(1)), ..Default::default() },
                repair: Default::default(),
                timeout_ms: 60_000,
                max_staleness_ms: None,
            };
            let mut expected = Vec::new();
            for row in self.read_all(world, &planned, false).await {
                let value = ReadValue::decode(&row.reading).expect("a valid value");
                let values = rows::layout(crate::cluster::REGISTER_BUCKET).indexed_values(&value);
                expected.extend(values.into_iter().map(|value| (value, row.sort_key.clone())));
            }
            expected.sort();
            let indexed = self.read_all(world, &planned, true).await;
            if !indexed.iter().map(|row| &row.sort_key).eq(expected.iter().map(|(_, row)| row)) {
                let violation = format!("the value index of {owner} differs from its rows");
                world.borrow_mut().report_violation(violation);
            }
        }
    }

    async fn read_all(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
        by_value: bool,
    ) -> Vec<RangeRow> {
        let intervals = Intervals { list: vec![Interval::default()], reverse: false }.encode();
        let (key, quorum, mut all) = (rows::record_key(""), planned.quorum, Vec::new());
        let mut request =
            RangeRequest { key, limit: 50, by_value, quorum, intervals, ..Default::default() };
        loop {
            match self.call(world, planned, Request::Range(request.clone())).await {
                Some(Reply::Range(page)) => {
                    all.extend(RangeRow::decode_all(&page.rows).expect("valid rows"));
                    request.page = page.next;
                }
                other => {
                    world
                        .borrow_mut()
                        .report_violation(format!("the final scan failed: {other:?}"));
                    request.page.clear();
                }
            }
            if request.page.is_empty() {
                return all;
            }
        }
    }

    /// Records the invocation of one operation for each row.
    fn begin_all(
        &self,
        world: &mut SimWorld,
        rows: Vec<RegisterRequest>,
        quorum: &Quorum,
    ) -> Vec<(Op, RegisterRequest)> {
        let begin = |row: RegisterRequest| {
            let (op, at_us) = (world.next_op(), world.recorder.now_us());
            world.recorder.event(HistoryEvent::Begin {
                op,
                at_us,
                session: self.number,
                key: row.key.clone(),
                operation: row.op_kind,
                context_from: row.context_source.as_ref().map(|(op, _)| *op),
                levels: levels(quorum, &row),
            });
            (op, row)
        };
        rows.into_iter().map(begin).collect()
    }

    async fn call(
        &mut self,
        world: &RefCell<SimWorld>,
        planned: &RegisterRequest,
        request: Request,
    ) -> Option<Reply> {
        let call = {
            let world = &mut world.borrow_mut();
            let via = planned.via.unwrap_or_else(|| {
                profile::draw_coordinator(&mut self.rng, &world.cluster, &planned.quorum)
            });
            world.recorder.log(format_args!("{:?} of rows through {via}", request.kind()));
            let envelope = Envelope {
                epoch: self.epoch,
                remaining_ms: planned.timeout_ms,
                operation: world.next_op().into(),
                bucket: world.cluster.register_bucket,
                trace: false,
                role: Role::Client,
                may_release: false,
            };
            let port = world.cluster.network.port(NodeId(FIRST_CLIENT_ID + self.number));
            port.call(via, Channel::Request, envelope, request)
        };
        let timeout = Duration::from_millis(planned.timeout_ms.into()) + RESPONSE_GRACE;
        let reply = tokio::time::timeout(timeout, call).await.ok()?.ok()?.1;
        if let Reply::Range(page) = &reply {
            world.borrow_mut().recorder.log(format_args!("page from {:?}", page.receipt.replicas));
        }
        Some(reply)
    }
}

fn row_names(world: &SimWorld) -> Vec<String> {
    world.keys.iter().filter(|name| world.cluster.bucket(name).is_sorted()).cloned().collect()
}

fn end(world: &mut SimWorld, op: Op, reply: HistoryReply) {
    let at_us = world.recorder.now_us();
    world.recorder.event(HistoryEvent::End { op, at_us, reply });
}
