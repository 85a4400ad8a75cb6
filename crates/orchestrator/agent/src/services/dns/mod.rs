//! The cluster DNS server, on UDP and TCP port 53 of the address in each pod's resolv.conf.
//!
//! Cluster names are answered from the Services. Other queries are forwarded to the node's resolvers, whose responses are
//! returned unchanged.

mod wire;
mod zone;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::node::machine;
use wire::{Code, Data, Query, Record};
use zone::Found;
pub(super) use zone::Zone;

const PORT: u16 = 53;
/// The longest answer over UDP (RFC 1035): a client that takes more asks again over TCP.
const MAX_UDP_RESPONSE: usize = 512;
/// Maximum size of an upstream UDP response, for clients that advertise a larger buffer.
const MAX_UPSTREAM_UDP_RESPONSE: usize = 4096;
/// Maximum number of concurrent queries. Clients retry the ones that are dropped.
const MAX_CONCURRENT_QUERIES: usize = 512;
/// Timeout for one upstream server. Clients retry after five seconds.
const UPSTREAM_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a connection may be idle.
const IDLE: Duration = Duration::from_secs(10);
/// Retry delay if the port is in use.
const RETRY: Duration = Duration::from_secs(5);
/// Maximum length of a CNAME chain.
const MAX_ALIASES: usize = 8;

/// The DNS server's state.
pub(super) struct Names {
    pub(super) domain: String,
    /// The listen address.
    pub(super) gateway: Ipv4Addr,
    /// None until the Services are known.
    pub(super) zone: watch::Receiver<Option<Arc<Zone>>>,
}

/// Serves DNS until dropped.
pub(super) async fn serve(names: Arc<Names>) {
    let address = SocketAddrV4::new(names.gateway, PORT);
    let mut complained = false;
    loop {
        match listen(address) {
            Ok((socket, listener)) => {
                tracing::info!(%address, "serving cluster DNS");
                let udp = datagrams(Arc::clone(&names), Arc::new(socket));
                tokio::join!(udp, connections(names, listener));
                return;
            }
            Err(error) if !complained => {
                tracing::error!(%address, %error, "cannot serve cluster DNS; stop the process that listens on this address");
                complained = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Binds the bridge's address, which may not exist until the first pod starts.
fn listen(address: SocketAddrV4) -> io::Result<(UdpSocket, TcpListener)> {
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    sockopt::set_ip_freebind(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    let stream = TcpSocket::new_v4()?;
    stream.set_reuseaddr(true)?;
    sockopt::set_ip_freebind(&stream, true)?;
    stream.bind(address.into())?;
    Ok((UdpSocket::from_std(socket.into())?, stream.listen(128)?))
}

async fn datagrams(names: Arc<Names>, socket: Arc<UdpSocket>) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES));
    let mut answering = JoinSet::new();
    let mut packet = vec![0; MAX_UPSTREAM_UDP_RESPONSE];
    loop {
        while answering.try_join_next().is_some() {}
        let (length, from) = match socket.recv_from(&mut packet).await {
            Ok(received) => received,
            Err(error) => {
                // The error belongs to an earlier response whose client is gone.
                tracing::debug!(%error, "cannot receive DNS query");
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (names, socket, asked) = (Arc::clone(&names), Arc::clone(&socket), packet[..length].to_vec());
        answering.spawn(async move {
            if let Some(answer) = names.answer(&asked, Transport::Datagram).await {
                let _ = socket.send_to(&answer, from).await;
            }
            drop(permit);
        });
    }
}

async fn connections(names: Arc<Names>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES));
    let mut open = JoinSet::new();
    loop {
        while open.try_join_next().is_some() {}
        let Ok((stream, _)) = listener.accept().await else {
            // Too many open files, most likely.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let names = Arc::clone(&names);
        open.spawn(async move {
            let _ = connection(&names, stream).await;
            drop(permit);
        });
    }
}

async fn connection(names: &Names, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let packet = tokio::time::timeout(IDLE, receive(&mut stream)).await??;
        let Some(answer) = names.answer(&packet, Transport::Stream).await else { return Ok(()) };
        tokio::time::timeout(IDLE, send(&mut stream, &answer)).await??;
    }
}

/// A packet in a stream has its length before it.
async fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut packet = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut packet).await?;
    Ok(packet)
}

async fn send(stream: &mut TcpStream, packet: &[u8]) -> io::Result<()> {
    let length = u16::try_from(packet.len()).map_err(io::Error::other)?;
    let mut whole = length.to_be_bytes().to_vec();
    whole.extend(packet);
    stream.write_all(&whole).await
}

/// The transport of a query, also used to forward it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Datagram,
    Stream,
}

impl Names {
    /// The response to a packet, or `None` to drop it.
    async fn answer(&self, packet: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let Some(question) = Query::read(packet) else { return wire::malformed(packet) };
        let limit = if transport == Transport::Datagram { MAX_UDP_RESPONSE } else { usize::from(u16::MAX) };
        let zone = self.zone.borrow().clone();
        let Some(zone) = zone else {
            // The Services are not loaded yet, but external names can be forwarded.
            return match zone::is_below(&question.name, &self.domain) {
                true => Some(question.answer(Code::Failed, &[], limit)),
                false => Some(
                    self.forward(packet, transport).await.unwrap_or_else(|| question.answer(Code::Failed, &[], limit)),
                ),
            };
        };
        let (mut records, mut name) = (Vec::new(), question.name.clone());
        for _ in 0..MAX_ALIASES {
            match zone.find(&name, question.kind) {
                Found::Records(found) => {
                    records.extend(found);
                    return Some(question.answer(Code::Found, &records, limit));
                }
                Found::Unknown => return Some(question.answer(Code::Unknown, &records, limit)),
                Found::Alias(target) => {
                    records.push(Record { name, data: Data::Alias(target.clone()) });
                    name = target;
                }
                Found::Foreign if records.is_empty() => {
                    let answer = self.forward(packet, transport).await;
                    return Some(answer.unwrap_or_else(|| question.answer(Code::Failed, &[], limit)));
                }
                Found::Foreign => {
                    let answer = self.forward(&question.about(&name), transport).await;
                    let (code, more) =
                        answer.and_then(|answer| wire::read_answer(&answer)).unwrap_or((Code::Failed, Vec::new()));
                    records.extend(more);
                    return Some(question.answer(code, &records, limit));
                }
            }
        }
        Some(question.answer(Code::Failed, &[], limit))
    }

    /// The answer of the first of the node's resolvers that has one.
    async fn forward(&self, packet: &[u8], transport: Transport) -> Option<Vec<u8>> {
        // Read each time: a node may move to another network.
        for server in servers(&machine::resolv_conf()).into_iter().filter(|server| *server != self.gateway) {
            let server = SocketAddr::new(server, PORT);
            let asked = async {
                match transport {
                    Transport::Datagram => ask(server, packet).await,
                    Transport::Stream => {
                        let mut stream = TcpStream::connect(server).await?;
                        send(&mut stream, packet).await?;
                        receive(&mut stream).await
                    }
                }
            };
            if let Ok(Ok(answer)) = tokio::time::timeout(UPSTREAM_TIMEOUT, asked).await {
                return Some(answer);
            }
        }
        None
    }
}

async fn ask(server: SocketAddr, packet: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { std::net::Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(packet).await?;
    let mut answer = vec![0; MAX_UPSTREAM_UDP_RESPONSE];
    loop {
        let length = socket.recv(&mut answer).await?;
        // A different ID means a response to another query.
        if length >= 2 && answer[..2] == packet[..2] {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

fn servers(resolv_conf: &str) -> Vec<IpAddr> {
    let named = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    named.filter_map(|address| address.trim().parse().ok()).collect()
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::service_view::given::service_view;
    use super::*;

    fn names(zone: Option<Zone>) -> Names {
        let (_, zone) = watch::channel(zone.map(Arc::new));
        Names { domain: "cluster.local".into(), gateway: [127, 0, 0, 1].into(), zone }
    }

    fn query(name: &str) -> Vec<u8> {
        let mut packet = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0".to_vec();
        for label in name.split('.') {
            packet.push(label.len() as u8);
            packet.extend(label.as_bytes());
        }
        packet.extend(b"\0\0\x01\0\x01");
        packet
    }

    #[tokio::test]
    async fn the_clusters_names_are_answered_from_its_services() {
        let services = service_view(&[
            ("hello", json!({"clusterIP": "10.96.0.7", "ports": [{"port": 80}]}), &[]),
            ("other", json!({"type": "ExternalName", "externalName": "hello.n.svc.cluster.local"}), &[]),
        ]);
        let names = names(Some(Zone::new(services, "cluster.local")));
        let answer = names.answer(&query("other.n.svc.cluster.local"), Transport::Datagram).await.expect("an answer");
        let (code, records) = wire::read_answer(&answer).expect("whole records");
        let data: Vec<Data> = records.into_iter().map(|record| record.data).collect();
        let expected = [Data::Alias("hello.n.svc.cluster.local".into()), Data::Address([10, 96, 0, 7].into())];
        assert_eq!((code, &data[..]), (Code::Found, &expected[..]));
        let answer = names.answer(&query("none.n.svc.cluster.local"), Transport::Stream).await.expect("an answer");
        assert_eq!(wire::read_answer(&answer), Some((Code::Unknown, Vec::new())));
    }

    #[tokio::test]
    async fn before_the_services_are_known_nobody_is_told_that_one_is_missing() {
        let answer =
            names(None).answer(&query("hello.n.svc.cluster.local"), Transport::Datagram).await.expect("an answer");
        assert_eq!(wire::read_answer(&answer), Some((Code::Failed, Vec::new())));
    }

    #[tokio::test]
    async fn both_ways_of_asking_are_served_before_the_address_is_there() {
        // Kept for documentation: no machine has it.
        let address = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 77), 0);
        let (socket, listener) = listen(address).expect("a port at an address that is still to come");
        assert_eq!(socket.local_addr().expect("bound").ip(), listener.local_addr().expect("bound").ip());
    }

    #[test]
    fn resolvers_are_those_of_the_node() {
        let text = "# c\nnameserver 10.0.0.1\nsearch example.org\n nameserver\tfd00::1\nnameserver x\n";
        assert_eq!(servers(text), ["10.0.0.1".parse::<IpAddr>().unwrap(), "fd00::1".parse().unwrap()]);
    }
}
