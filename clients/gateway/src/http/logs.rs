//! Appends to, reads, follows and trims logs.
//!
//! A follower receives server-sent events, as in `events.rs`. The event ID is the entry's offset,
//! so a client that reconnects with `Last-Event-ID` receives every entry exactly once.

use std::time::Duration;

use atoll_client::{Log, LogEntry};
use atoll_output::{compact, log, object};
use atoll_wire::Right;
use tokio::time::{sleep, timeout};

use crate::http::{
    events::{last_event_id, problem_event, stream_events},
    keys::{linearizable, linearizable_receipt},
    problem::{HttpProblem, HttpResult},
    request::GatewayRequest,
    response::{EVENT_STREAM, HEARTBEAT, PartSender},
};

/// The default number of entries in a page.
const PAGE_ENTRIES: usize = 100;

/// The delay before a follower reads again after a temporary error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Handles the POST request that appends an entry.
pub(crate) async fn append(request: &GatewayRequest) -> HttpResult {
    let log = open(request)?;
    let value = request.body.bytes.clone();
    let appended = match request.options()?.operation {
        Some(operation_id) => log.append_once(value, operation_id).await,
        None => log.append(value).await,
    };
    let number = appended.map_err(HttpProblem::from_write)?;
    Ok(linearizable(&log::appended(number)))
}

/// Handles the DELETE request that trims a log.
pub(crate) async fn trim(request: &GatewayRequest) -> HttpResult {
    let log = open(request)?;
    let before = request.query.before.ok_or_else(|| {
        HttpProblem::bad_request("`before` is required: the offset of the first entry to keep")
    })?;
    let deleted = log.trim(before).await.map_err(HttpProblem::from_write)?;
    Ok(linearizable(&log::trimmed(before, deleted)))
}

/// Handles the GET request for a page or an event stream.
pub(crate) async fn read(request: GatewayRequest) -> HttpResult {
    let log = open(&request)?;
    let is_stream = request.accepts(EVENT_STREAM);
    let after = last_event_id(&request)?.or(request.query.after);
    // a follower only validates its position here
    let limit = if is_stream { 0 } else { request.query.limit.unwrap_or(PAGE_ENTRIES) };
    let page = async { log.read(log.position(after).await?, limit).await }.await;
    match page.map_err(HttpProblem::from_read) {
        Ok(page) if !is_stream => Ok(linearizable(&log::page(&page))),
        Ok(page) => follow(request, Some(page.after)),
        // a browser does not reconnect after an error status
        Err(problem) if is_stream && problem.is_temporary() => follow(request, after),
        Err(problem) => Err(problem),
    }
}

fn follow(request: GatewayRequest, after: Option<u64>) -> HttpResult {
    stream_events(request, move |request, sender| send_entries(request, after, sender))
}

/// Sends entries until the client disconnects, the gateway shuts down, the token becomes invalid or
/// a permanent error occurs.
async fn send_entries(request: GatewayRequest, mut after: Option<u64>, sender: PartSender) {
    let Ok(log) = open(&request) else { return };
    let limit = request.query.limit.unwrap_or(PAGE_ENTRIES);

    loop {
        let page = async {
            let start = log.position(after).await?;
            log.wait(*after.insert(start), limit).await
        };
        // the timeout lets an idle stream check its token
        let page = tokio::select! { biased;
            () = request.gateway.closed() => return,
            page = timeout(HEARTBEAT, page) => page.ok(),
        };
        if request.check_right(Right::Read).is_err() {
            return;
        }
        match page.map(|page| page.map_err(HttpProblem::from_read)) {
            None => {}
            Some(Ok(page)) => {
                after = Some(page.after);
                let events: String = page.entries.into_iter().map(entry_event).collect();
                sender.send(events).await;
            }
            Some(Err(problem)) => {
                sender.send(problem_event(&problem)).await;
                if !problem.is_temporary() {
                    return;
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn entry_event(entry: LogEntry) -> String {
    let fields = log::entry(&entry);
    let data = compact(&object! { ..fields, receipt: linearizable_receipt() });
    format!("id: {}\ndata: {data}\n\n", entry.number)
}

fn open(request: &GatewayRequest) -> HttpResult<Log<'_>> {
    if !request.is_strong() || !request.bucket().layout.sorted {
        let detail = "logs require a sorted strong bucket";
        return Err(HttpProblem::unsupported("wrong kind", detail));
    }
    let name = std::str::from_utf8(&request.target.key)
        .ok()
        .filter(|name| !name.is_empty())
        .ok_or_else(|| HttpProblem::bad_request("the log name must be nonempty UTF-8 text"))?;
    Ok(request.gateway.client.log(name, &request.query.options))
}
