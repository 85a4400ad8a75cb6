//! Registration and health probes, as a kubelet sees them.

use std::net::SocketAddr;
use std::time::Duration;

use cairn_csi::Mode;
use cairn_proto::csi::NodeGetInfoRequest;
use cairn_proto::csi::node_client::NodeClient;
use cairn_proto::registration::registration_client::RegistrationClient;
use cairn_proto::registration::{InfoRequest, RegistrationStatus};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::start_attach;
use crate::support::{Driver, dial};

/// A free port on a loopback address that other tests do not use.
fn free_address() -> SocketAddr {
    std::net::TcpListener::bind("127.98.0.8:0").unwrap().local_addr().unwrap()
}

async fn expect(address: SocketAddr, path: &str, status: u16, text: &str) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")) && response.contains(text), "{path}: {response}");
}

#[tokio::test]
async fn the_driver_registers_once_attach_answers_and_is_ready_once_accepted() {
    let (dir, health) = (tempfile::tempdir().unwrap(), free_address());
    let socket = dir.path().join("plugins_registry/csi.cairn.dev-reg.sock");
    let driver = Driver::start_with_health(dir.path(), Mode::Node, Vec::new(), Some(health)).await;
    let _idle = TcpStream::connect(health).await.unwrap();
    expect(health, "/healthz", 200, "ok").await;
    expect(health, "/readyz", 503, "waiting for the attach daemon").await;
    expect(health, "/metrics", 404, "/healthz").await;
    assert!(!socket.exists());

    start_attach(dir.path());
    let mut kubelet = RegistrationClient::new(dial(socket.clone()).await);
    let about = kubelet.get_info(InfoRequest {}).await.unwrap().into_inner();
    assert_eq!((about.r#type.as_str(), about.name.as_str()), ("CSIPlugin", "csi.cairn.dev"));
    assert_eq!(about.endpoint, dir.path().join("csi/csi.sock").display().to_string());
    expect(health, "/readyz", 503, "waiting for the kubelet").await;

    let refusal = RegistrationStatus { plugin_registered: false, error: "another zone".into() };
    kubelet.notify_registration_status(refusal).await.unwrap();
    expect(health, "/readyz", 503, "another zone").await;
    expect(health, "/healthz", 200, "ok").await;
    let acceptance = RegistrationStatus { plugin_registered: true, error: String::new() };
    kubelet.notify_registration_status(acceptance).await.unwrap();
    expect(health, "/readyz", 200, "ok").await;

    std::fs::remove_file(socket).unwrap();
    expect(health, "/healthz", 503, "was deleted").await;
    drop(kubelet);
    driver.stop().await;
}

#[tokio::test]
async fn the_controller_is_healthy_without_metadata_and_not_without_its_socket() {
    let (dir, health) = (tempfile::tempdir().unwrap(), free_address());
    let meta = vec![free_address().to_string()];
    let driver = Driver::start_with_health(dir.path(), Mode::Controller, meta, Some(health)).await;
    expect(health, "/readyz", 200, "ok").await;
    std::fs::remove_file(dir.path().join("csi/csi.sock")).unwrap();
    expect(health, "/healthz", 503, "csi.sock").await;
    driver.stop().await;
}

#[tokio::test]
async fn node_get_info_waits_for_attach_within_the_callers_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let driver = Driver::start(dir.path(), Mode::Node, Vec::new()).await;
    let mut request = tonic::Request::new(NodeGetInfoRequest {});
    request.set_timeout(Duration::from_secs(120));
    let mut node = NodeClient::new(driver.channel.clone());
    let mut call = std::pin::pin!(node.node_get_info(request));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut call).await.is_err(), "it did not wait");
    start_attach(dir.path());
    assert_eq!(call.await.unwrap().into_inner().node_id, "node-1");
}

/// No Rust client can send this `:authority`, so the frames are written out.
#[tokio::test]
async fn the_registration_socket_accepts_a_path_as_authority() {
    const DATA: u8 = 0;
    const RST_STREAM: u8 = 3;
    let dir = tempfile::tempdir().unwrap();
    start_attach(dir.path());
    let _driver = Driver::start(dir.path(), Mode::Node, Vec::new()).await;
    let socket = dir.path().join("plugins_registry/csi.cairn.dev-reg.sock");
    drop(dial(socket.clone()).await);

    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let literal = |first: u8, value: &str| [&[first, value.len() as u8], value.as_bytes()].concat();
    let method_and_path = [b"\x83\x86".to_vec(), literal(0x04, "/pluginregistration.Registration/GetInfo")].concat();
    let mut kubelet = UnixStream::connect(socket).await.unwrap();
    kubelet.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, &[])].concat()).await.unwrap();
    // The second request refers to the first one's authority in the dynamic table.
    for (stream, authority) in [(1, literal(0x41, "%2Fvar%2Flib%2Fkubelet%2Freg.sock")), (3, vec![0x80 + 62])] {
        let headers = frame(1, 4, stream, &[method_and_path.clone(), authority].concat());
        kubelet.write_all(&[headers, frame(DATA, 1, stream, &[0; 5])].concat()).await.unwrap();
        let reply = loop {
            let mut header = [0; 9];
            kubelet.read_exact(&mut header).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            kubelet.read_exact(&mut payload).await.unwrap();
            match (header[3], header[8] == stream) {
                (DATA, true) => break String::from_utf8_lossy(&payload).into_owned(),
                (RST_STREAM, true) => panic!("stream {stream} was reset"),
                _ => {}
            }
        };
        assert!(reply.contains("CSIPlugin"), "{reply}");
    }
}
