//! Load through the etcd API, the same for Cairn and for a real etcd: each client waits for its answer. They share one
//! connection to each member, as those of an API server do. Values have 256 bytes; a range is one key, read linearizably.

use std::net::TcpListener;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use cairn_proto::etcdserverpb::kv_client::KvClient;
use cairn_proto::etcdserverpb::{PutRequest, RangeRequest};
use cairn_tests::quantile;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

use crate::measurements::ms_since;

/// Keys that each client writes in turn.
const KEYS: usize = 100;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Put,
    Range,
}

/// Runs the load once, and returns the measurements with their units.
pub(crate) async fn load(
    members: &[String],
    call: Call,
    clients: usize,
    time: Duration,
) -> Result<[(&'static str, f64); 3]> {
    let stubs = futures::future::try_join_all(members.iter().map(|member| connect(member))).await?;
    let (began, mut tasks) = (Instant::now(), JoinSet::new());
    for client in 0..clients {
        let mut stubs = stubs.clone();
        tasks.spawn(async move {
            let mut took = Vec::new();
            while took.is_empty() || began.elapsed() < time {
                let (asked, member) = (Instant::now(), (client + took.len()) % stubs.len());
                ask(&mut stubs[member], call, client, took.len()).await?;
                took.push(ms_since(asked));
            }
            anyhow::Ok(took)
        });
    }
    let took = tasks.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    let rate = took.len() as f64 / began.elapsed().as_secs_f64();
    Ok([("a second", rate), ("p50 ms", quantile(&took, 0.5)), ("p99 ms", quantile(&took, 0.99))])
}

async fn connect(member: &str) -> Result<KvClient<Channel>> {
    let mut stub = KvClient::new(
        Endpoint::from_shared(format!("http://{member}"))?.timeout(Duration::from_secs(20)).connect_lazy(),
    );
    let began = Instant::now();
    while let Err(error) = ask(&mut stub, Call::Put, 0, 0).await {
        ensure!(began.elapsed() < Duration::from_secs(30), "{member} did not start: {error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(stub)
}

async fn ask(stub: &mut KvClient<Channel>, call: Call, client: usize, round: usize) -> Result<()> {
    let key = |number| format!("bench/{client}/{number}").into();
    match call {
        Call::Put => {
            let value = Bytes::from_static(&[b'v'; 256]);
            stub.put(PutRequest { key: key(round % KEYS), value, ..Default::default() }).await?;
        }
        Call::Range => {
            let found = stub.range(RangeRequest { key: key(0), ..Default::default() }).await?;
            ensure!(found.get_ref().kvs.len() == 1, "a key that was just written is missing");
        }
    }
    Ok(())
}

/// A three-member cluster of the installed etcd with default settings. It is stopped on drop.
pub(crate) struct Etcd {
    pub(crate) members: Vec<String>,
    children: Vec<Child>,
    dir: TempDir,
}

impl Etcd {
    pub(crate) fn up() -> Result<Self> {
        let free = [(); 6].map(|()| TcpListener::bind("127.0.0.1:0"));
        let mut members = free.into_iter().map(|one| Ok(one?.local_addr()?.to_string())).collect::<Result<Vec<_>>>()?;
        let peers = members.split_off(3);
        let all: Vec<String> = peers.iter().enumerate().map(|(name, peer)| format!("{name}=http://{peer}")).collect();
        let mut etcd = Self { members, children: Vec::new(), dir: tempfile::tempdir_in("/var/tmp")? };
        for (name, (client, peer)) in etcd.members.iter().zip(&peers).enumerate() {
            let mut command = cairn_tests::tool("etcd")?;
            command.args([format!("--name={name}"), format!("--initial-cluster={}", all.join(","))]);
            command.args(["listen", "advertise"].map(|flag| format!("--{flag}-client-urls=http://{client}")));
            command.args(["listen", "initial-advertise"].map(|flag| format!("--{flag}-peer-urls=http://{peer}")));
            etcd.children.push(command.current_dir(&etcd.dir).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        }
        Ok(etcd)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
