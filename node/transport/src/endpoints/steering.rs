//! Delivers each datagram to the thread that owns its connection.
//!
//! Every thread has a socket on the same port (`SO_REUSEPORT`). The first byte of the destination
//! connection ID, the *selector*, names the thread: 0 is the main thread, and the other values wrap
//! around the request threads. A caller chooses the selector of its first packet, and the thread
//! puts its own number into all IDs that it issues. A connection therefore survives a change of the
//! caller's address, and two nodes can have one connection per thread between the same two ports.
//!
//! On Linux, a socket filter makes the kernel apply this rule. A thread forwards any datagram that
//! it receives for another one. That happens without the filter, and when the kernel has coalesced
//! the datagrams of several connections (GRO).

use std::{
    fmt,
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use quinn_proto::{HashedConnectionIdGenerator, InvalidCid, RandomConnectionIdGenerator};
use tokio::sync::mpsc;

use crate::tls::DATAGRAM_BYTES_MAX;

/// The bit that marks a long header, and the offsets of the destination ID (RFC 8999, section 5).
const LONG_HEADER: u8 = 0x80;
const LONG_ID_AT: usize = 6;
const SHORT_ID_AT: usize = 1;

/// The maximum number of forwarded datagrams that wait for one thread. Further ones are dropped.
const INBOX_DATAGRAMS_MAX: usize = 1024;

/// The maximum number of possible stateless resets that one thread passes to all others per second.
/// Random bytes look the same, so a flood would otherwise occupy every thread.
const BROADCASTS_PER_SECOND_MAX: u32 = 1024;

/// The maximum size of the datagrams that the kernel coalesces into one buffer.
const COALESCED_BYTES_MAX: usize = 64 << 10;

/// Issues connection IDs that consist of a thread's number and a keyed random ID.
pub(super) struct ThreadIds {
    thread: u8,
    keyed: HashedConnectionIdGenerator,
}

impl ThreadIds {
    pub(super) fn new(key: u64, thread: usize) -> Self {
        let thread = u8::try_from(thread).expect("the number of threads is limited");
        ThreadIds { thread, keyed: HashedConnectionIdGenerator::from_key(key) }
    }
}

impl ConnectionIdGenerator for ThreadIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&[&[self.thread], &self.keyed.generate_cid()[..]].concat())
    }

    /// Ignores the selector, because the previous process may have had other threads.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        let keyed = id.get(1..).filter(|rest| rest.len() == self.keyed.cid_len());
        self.keyed.validate(&ConnectionId::new(keyed.ok_or(InvalidCid)?))
    }

    fn cid_len(&self) -> usize {
        1 + self.keyed.cid_len()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Returns a random destination ID for the first packet of a connection.
pub(crate) fn initial_id(selector: u8) -> ConnectionId {
    let mut id = RandomConnectionIdGenerator::new(20).generate_cid();
    id[0] = selector;
    id
}

/// Makes the kernel choose among the sockets of a port, which were bound in the order of their
/// threads. Classic BPF needs no privileges.
#[cfg(target_os = "linux")]
pub(super) fn attach_filter(socket: &socket2::Socket, request_threads: usize) -> io::Result<()> {
    use nix::{
        libc::{
            BPF_A, BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_JA, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD,
            BPF_MOD, BPF_RET, BPF_SUB, sock_filter, sock_fprog,
        },
        sys::socket::{setsockopt, sockopt::AttachReusePortCbpf},
    };
    const LOAD_BYTE: u32 = BPF_LD | BPF_B | BPF_ABS;
    // The opcode, its operand, and the number of instructions to skip if a test is true.
    let program = [
        (LOAD_BYTE, 0, 0),
        (BPF_JMP | BPF_JSET, LONG_HEADER.into(), 2),
        (LOAD_BYTE, SHORT_ID_AT, 0),
        (BPF_JMP | BPF_JA, 1, 0),
        (LOAD_BYTE, LONG_ID_AT, 0),
        (BPF_JMP | BPF_JEQ, 0, 3),
        (BPF_ALU | BPF_SUB, 1, 0),
        (BPF_ALU | BPF_MOD, request_threads, 0),
        (BPF_ALU | BPF_ADD, 1, 0),
        (BPF_RET | BPF_A, 0, 0),
    ];
    let mut program =
        program.map(|(code, k, jt)| sock_filter { code: code as u16, jt, jf: 0, k: k as u32 });
    let program = sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    Ok(setsockopt(socket, AttachReusePortCbpf, &program)?)
}

#[cfg(not(target_os = "linux"))]
pub(super) fn attach_filter(_: &socket2::Socket, _: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

type ForwardedDatagram = (RecvMeta, Bytes);

/// The socket of one thread. It returns only the datagrams of that thread's connections. Any other
/// endpoint would answer them with a valid stateless reset.
pub(super) struct SteeredSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    ids: ThreadIds,
    inbox: Mutex<mpsc::Receiver<ForwardedDatagram>>,
    inboxes: Arc<[mpsc::Sender<ForwardedDatagram>]>,
    /// The start of the current second, and the number of broadcasts in it.
    broadcasts: Mutex<(Instant, u32)>,
}

impl SteeredSocket {
    /// Connects the sockets of the main thread and of at least one request thread.
    pub(super) fn group(
        sockets: Vec<Arc<dyn AsyncUdpSocket>>,
        key: u64,
    ) -> Vec<Arc<dyn AsyncUdpSocket>> {
        let (inboxes, receivers): (Vec<_>, Vec<_>) =
            sockets.iter().map(|_| mpsc::channel(INBOX_DATAGRAMS_MAX)).unzip();
        let inboxes = Arc::<[_]>::from(inboxes);
        let steer = |(thread, (socket, inbox))| -> Arc<dyn AsyncUdpSocket> {
            Arc::new(SteeredSocket {
                socket,
                ids: ThreadIds::new(key, thread),
                inbox: Mutex::new(inbox),
                inboxes: inboxes.clone(),
                broadcasts: Mutex::new((Instant::now(), 0)),
            })
        };
        sockets.into_iter().zip(receivers).enumerate().map(steer).collect()
    }

    /// Returns the thread of a datagram, or `None` if it has no ID of this node. A stateless reset
    /// has none (RFC 9000, section 10.3), and only the thread of its connection can recognize it.
    fn thread_of(&self, datagram: &[u8]) -> Option<usize> {
        let selector = if datagram.first()? & LONG_HEADER != 0 {
            *datagram.get(LONG_ID_AT)?
        } else {
            let id = datagram.get(SHORT_ID_AT..SHORT_ID_AT + self.ids.cid_len())?;
            self.ids.validate(&ConnectionId::new(id)).ok().map(|()| id[0])?
        };
        Some(match usize::from(selector) {
            0 => 0,
            selector => 1 + (selector - 1) % (self.inboxes.len() - 1),
        })
    }

    /// Forwards the datagrams of other threads and removes them from a received buffer.
    fn retain_own(&self, buffer: &mut [u8], meta: &mut RecvMeta) {
        let (stride, mut retained) = (meta.stride.max(1), 0);
        for start in (0..meta.len).step_by(stride) {
            let range = start..meta.len.min(start + stride);
            let inboxes = match self.thread_of(&buffer[range.clone()]) {
                Some(thread) if thread != usize::from(self.ids.thread) => {
                    &self.inboxes[thread..=thread]
                }
                None if self.may_broadcast() => &self.inboxes[..],
                Some(_) | None => {
                    if retained < start {
                        buffer.copy_within(range.clone(), retained);
                    }
                    retained += range.len();
                    continue;
                }
            };
            if range.len() <= DATAGRAM_BYTES_MAX.into() {
                let single = RecvMeta { len: range.len(), stride: range.len(), ..*meta };
                let datagram = Bytes::copy_from_slice(&buffer[range]);
                inboxes.iter().for_each(|inbox| drop(inbox.try_send((single, datagram.clone()))));
            }
        }
        meta.len = retained;
    }

    fn may_broadcast(&self) -> bool {
        let (since, count) = &mut *self.broadcasts.lock();
        if since.elapsed() >= Duration::from_secs(1) {
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
        *count <= BROADCASTS_PER_SECOND_MAX
    }
}

impl fmt::Debug for SteeredSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of thread {}", self.socket, self.ids.thread)
    }
}

impl AsyncUdpSocket for SteeredSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Some((forwarded, datagram))) = self.inbox.lock().poll_recv(cx) {
            bufs[0][..datagram.len()].copy_from_slice(&datagram);
            meta[0] = forwarded;
            return Poll::Ready(Ok(1));
        }
        let count = ready!(self.socket.poll_recv(cx, bufs, meta))?;
        for (buffer, meta) in bufs.iter_mut().zip(meta).take(count) {
            self.retain_own(buffer, meta);
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    /// Determines the receive buffer of each endpoint: 2 MiB instead of 8.
    fn max_receive_segments(&self) -> usize {
        self.socket
            .max_receive_segments()
            .min(COALESCED_BYTES_MAX / usize::from(DATAGRAM_BYTES_MAX))
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, net::UdpSocket};

    use quinn::{Runtime as _, TokioRuntime};

    use super::*;
    use crate::endpoints::open_sockets;

    const KEY: u64 = 7;
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn short_packet(key: u64, selector: usize) -> Vec<u8> {
        [&[0x40], &ThreadIds::new(key, selector).generate_cid()[..], &[0; 30]].concat()
    }

    fn three_sockets() -> (Vec<UdpSocket>, SocketAddr) {
        let sockets = open_sockets(([127, 0, 0, 1], 0).into(), false, 2).unwrap();
        let address = sockets[0].local_addr().unwrap();
        (sockets, address)
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn kernel_delivers_each_datagram_to_the_socket_of_its_selector() {
        let ((sockets, address), sender) =
            (three_sockets(), UdpSocket::bind("127.0.0.1:0").unwrap());
        for (selector, thread) in [(0, 0), (1, 1), (2, 2), (3, 1), (254, 2)] {
            let long = [&[0xc0, 0, 0, 0, 1, 20], &initial_id(selector)[..]].concat();
            for packet in [short_packet(KEY, selector.into()), long] {
                sender.send_to(&packet, address).unwrap();
                sockets[thread].set_read_timeout(Some(TIMEOUT)).unwrap();
                assert_eq!(sockets[thread].recv(&mut [0; 64]).unwrap(), packet.len());
            }
        }
    }

    #[test]
    fn second_process_cannot_join_the_sockets_of_a_port() {
        let (_sockets, address) = three_sockets();
        assert_eq!(open_sockets(address, false, 2).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn coalesced_datagrams_are_separated_and_possible_resets_reach_every_thread() {
        let wrap = |socket| TokioRuntime.wrap_udp_socket(socket).unwrap();
        let ((sockets, destination), sender) = (three_sockets(), UdpSocket::bind("127.0.0.1:0"));
        let sockets = SteeredSocket::group(sockets.into_iter().map(wrap).collect(), KEY);
        let packets = [(KEY, 1), (KEY, 2), (KEY, 1), (KEY + 1, 2)].map(|(k, s)| short_packet(k, s));
        let (sender, contents) = (wrap(sender.unwrap()), &packets.concat()[..]);
        let mut poller = sender.clone().create_io_poller();
        poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.unwrap();
        let segment_size = Some(packets[0].len());
        sender
            .try_send(&Transmit { destination, ecn: None, contents, segment_size, src_ip: None })
            .unwrap();
        let receive = async |thread: usize, expected: &[usize]| {
            let mut missing: Vec<_> = expected.iter().map(|at| &packets[*at]).collect();
            while !missing.is_empty() {
                let (mut buffer, mut meta) = ([0; 1024], [RecvMeta::default()]);
                let mut bufs = [IoSliceMut::new(&mut buffer)];
                poll_fn(|cx| sockets[thread].poll_recv(cx, &mut bufs, &mut meta)).await.unwrap();
                for packet in buffer[..meta[0].len].chunks(meta[0].stride) {
                    missing.remove(missing.iter().position(|it| *it == packet).expect("its own"));
                }
            }
        };
        let all =
            async { tokio::join!(receive(0, &[3]), receive(1, &[0, 2, 3]), receive(2, &[1, 3])) };
        tokio::time::timeout(TIMEOUT, all).await.unwrap();
    }
}
