//! Range reads of a strong client; see [`crate::rows`]. A snapshot is recorded as a transaction of
//! reads, so the checker requires one instant for all its rows.

use std::cell::RefCell;

use atoll_antientropy::ReadValue;
use atoll_check::{
    HistoryEvent,
    generator::strong::decode_number,
    history::strong::{StrongCompletion, StrongInvocation, StrongOperation, StrongResult},
};
use atoll_wire::{Reply, Request, range::RangeContent};

use super::{KEYS, StrongClient};
use crate::{rows, world::SimWorld};

impl StrongClient {
    /// Reads one page of the strong rows.
    pub(super) async fn read_page(&mut self, world: &RefCell<SimWorld>) {
        let sort_key = |name: &String| name.trim_start_matches("strong/").to_owned();
        let mut sort_keys: Vec<String> = world.borrow().strong_keys.iter().map(sort_key).collect();
        let mut request = rows::draw_request(&mut self.rng, &sort_keys);
        request.content = RangeContent::ValuesAndTombstones; // The checker needs their revisions.
        if self.rng.happens(400) {
            (request.snapshot, request.limit) = (true, 100);
        }
        let requested = rows::requested(&request);
        sort_keys.retain(|sort_key| requested.contains(sort_key.as_bytes()));
        let mut ops = Vec::new();
        for sort_key in &sort_keys {
            let world = &mut world.borrow_mut();
            let (op, at_us) = (world.next_op(), world.recorder.now_us());
            ops.push(op);
            world.recorder.event(HistoryEvent::StrongBegin(StrongInvocation {
                op,
                at_us,
                session: self.number,
                key: format!("strong/{sort_key}"),
                operation: StrongOperation::Get,
                transaction: request.snapshot.then_some(ops[0]),
                token: None,
            }));
        }
        let op = world.borrow_mut().next_op();
        let reply = self.call(world, op, KEYS[0], Request::Range(request.clone())).await;
        let world = &mut world.borrow_mut();
        let page = match reply {
            Some(Ok((_, Reply::Range(page)))) => Some(rows::check_page(world, &request, &page)),
            _ => None,
        };
        for (op, sort_key) in ops.into_iter().zip(sort_keys) {
            let page = page.as_ref().filter(|(covered, _)| covered.contains(sort_key.as_bytes()));
            let row = page.map(|(_, rows)| rows.get(sort_key.as_bytes()));
            let reply = match row.map(|row| row.map(|row| ReadValue::decode(&row.reading))) {
                None => StrongResult::NoResponse,
                Some(None) => StrongResult::Found { revision: 0, value: None },
                Some(Some(Ok(ReadValue::Strong { revision, value, .. }))) => {
                    StrongResult::Found { revision, value: value.map(|it| decode_number(&it)) }
                }
                Some(Some(other)) => panic!("unexpected value for a strong row: {other:?}"),
            };
            let at_us = world.recorder.now_us();
            world.recorder.event(HistoryEvent::StrongEnd(StrongCompletion { op, at_us, reply }));
        }
    }
}
