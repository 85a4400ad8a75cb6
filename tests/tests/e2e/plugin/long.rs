//! A command of the plugin that outlives its port forward and its credential.

use std::collections::BTreeMap;
use std::fs::File;
use std::process::Child;

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::Site;

/// Forwards the address in the file `forward` to the member. Dropping it closes the port and its connections.
fn forwarder(site: &Site) -> Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_io().build()?;
    let (listener, member) = (runtime.block_on(TcpListener::bind("127.0.0.1:0"))?, site.member.clone());
    std::fs::write(site.file("forward"), listener.local_addr()?.to_string())?;
    runtime.spawn(async move {
        while let (Ok((mut client, _)), Ok(mut member)) = (listener.accept().await, TcpStream::connect(&member).await) {
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut member).await });
        }
    });
    Ok(runtime)
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (kill_process(Pid::from_child(&self.0), Signal::TERM), self.0.wait());
    }
}

#[test]
fn top_continues_with_a_new_forward_and_a_new_credential() -> Result<()> {
    let mut site = Site::start()?;
    capture(site.cluster.cairn(&["security", "issue", "admin:first"]).arg("--out").arg(site.file("first")))?;
    let read = |name| anyhow::Ok((name, std::fs::read_to_string(site.file("first").join(name))?));
    let loan: BTreeMap<_, _> =
        ["key.pem", "cert.pem", "ca.pem", "policy.json"].map(read).into_iter().collect::<Result<_>>()?;
    std::fs::write(site.file("loan"), serde_json::to_string(&loan)?)?;

    let first = forwarder(&site)?;
    let mut top = site.plugin("top --count 100000 --interval 500ms -o json");
    let mut top = Running(top.stdout(File::create(site.file("samples"))?).spawn()?);
    let mut goes_on = |what: &str| {
        let samples = || anyhow::Ok(std::fs::read_to_string(site.file("samples"))?.matches("\"rows\"").count());
        let before = samples()?;
        until(what, 60, || {
            ensure!(top.0.try_wait()?.is_none(), "top has ended");
            Ok((samples()? > before + 3).then_some(()))
        })
    };
    goes_on("samples arrive")?;

    let pid = std::fs::read_to_string(site.file("forward.pid"))?.trim().parse()?;
    let _second = forwarder(&site)?;
    kill_process(Pid::from_raw(pid).context("no pid")?, Signal::KILL)?;
    drop(first);
    goes_on("samples arrive through a new forward")?;

    until("another credential is borrowed", 60, || Ok(site.file("lent").exists().then_some(())))?;
    goes_on("it is loaded")?;
    capture(&mut site.cluster.cairn(&["security", "revoke", "admin:first"]))?;
    goes_on("samples arrive with the new credential")?;
    drop(top);
    site.cluster.reset()
}
