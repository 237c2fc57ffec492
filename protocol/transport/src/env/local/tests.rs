//! Datagrams between neighbours, compared with those that the system delivers.

use std::future::poll_fn;

use super::*;
use crate::env::Env;

fn send(from: &dyn AsyncUdpSocket, destination: SocketAddr, contents: &[u8]) -> io::Result<()> {
    from.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None })
}

fn poll(at: &dyn AsyncUdpSocket, context: &mut Context<'_>) -> Poll<(SocketAddr, Vec<u8>)> {
    let (mut buffer, mut metas) = ([0; 10], [RecvMeta::default()]);
    let received = at.poll_recv(context, &mut [IoSliceMut::new(&mut buffer)], &mut metas);
    received.map(|count| count.map(|_| (metas[0].addr, buffer[..metas[0].len].to_vec())).unwrap())
}

/// The datagrams that a socket has without a turn of the runtime, which the system's would need.
fn waiting(at: &dyn AsyncUdpSocket) -> Vec<Vec<u8>> {
    let next = || match poll(at, &mut Context::from_waker(Waker::noop())) {
        Poll::Ready((_, bytes)) => Some(bytes),
        Poll::Pending => None,
    };
    std::iter::from_fn(next).collect()
}

#[tokio::test]
async fn neighbours_see_the_same_addresses_as_through_the_system() {
    for listener in ["0.0.0.0:0", "127.0.0.1:0"] {
        for env in [Env::system(), Env::system().with_local_delivery()] {
            let bind = |addr: &str| env.sockets.bind(addr.parse().unwrap(), 1 << 20);
            let node = bind(listener).unwrap();
            let client = bind("[::]:0").or_else(|_| bind("0.0.0.0:0")).unwrap();
            for socket in [&node, &client] {
                let mut poller = Arc::clone(socket).create_io_poller();
                poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
            }
            let (own, loopback) = (client.local_addr().unwrap(), Ipv4Addr::LOCALHOST.into());
            let dialled =
                SocketAddr::new(seen_at(own, loopback), node.local_addr().unwrap().port());
            send(&*client, dialled, b"ask").unwrap();
            let (from, question) = poll_fn(|context| poll(&*node, context)).await;
            assert_eq!((from, &question[..]), (SocketAddr::new(loopback, own.port()), &b"ask"[..]));
            send(&*node, from, b"answer").unwrap();
            assert_eq!(
                poll_fn(|context| poll(&*client, context)).await,
                (dialled, b"answer".into())
            );
        }
    }
}

#[tokio::test]
async fn a_socket_splits_bursts_drops_what_does_not_fit_and_still_hears_other_processes() {
    let env = Env::system().with_local_delivery();
    let [one, other] = [(); 2].map(|()| env.sockets.bind(([127, 0, 0, 1], 0).into(), 16).unwrap());
    let (destination, contents) = (other.local_addr().unwrap(), b"aaaabbbbccccdd");
    let burst = Transmit { destination, ecn: None, contents, segment_size: Some(4), src_ip: None };
    one.try_send(&burst).unwrap();
    send(&*one, destination, b"lost").unwrap();
    assert_eq!(waiting(&*other), [&b"aaaabbbb"[..], b"ccccdd"]);
    send(&*one, destination, b"room").unwrap();
    assert_eq!(waiting(&*other), [b"room"]);

    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"far", destination).unwrap();
    assert_eq!(poll_fn(|context| poll(&*other, context)).await.1, b"far");
}

#[tokio::test]
async fn the_same_port_of_another_machine_is_no_neighbour() {
    let (inbox, from) = (Arc::default(), "[::]:5000".parse().unwrap());
    let sockets = vec![("0.0.0.0:7100".parse().unwrap(), Arc::downgrade(&inbox))];
    let mut neighbours = Neighbours { sockets, ..Neighbours::default() };
    assert!(neighbours.is_own(Ipv4Addr::LOCALHOST.into()));
    let mut is_local = |to: &str| neighbours.receiver(from, to.parse().unwrap()).is_some();
    assert!(is_local("[::ffff:127.0.0.1]:7100"));
    assert!(
        !is_local("203.0.113.7:7100") && !is_local("127.0.0.1:7101") && !is_local("[::1]:7100")
    );
    drop(inbox);
    assert!(!is_local("127.0.0.1:7100"), "the socket is closed");
}
