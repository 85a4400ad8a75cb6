//! kubectl's port-forward, attach, cp and top, and external addresses for Services.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, run, until};

/// Addresses reserved for documentation, so they are unused on the test machine.
const POOL: &str = "198.51.100.8-198.51.100.11";

/// Sends a complete HTTP request and returns the response.
fn page(address: &str) -> Result<String> {
    let address: SocketAddr = address.parse()?;
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(3))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.shutdown(Shutdown::Write)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.lines().last().unwrap_or_default().to_owned())
}

/// A running `kubectl port-forward`.
struct Forward {
    process: Child,
    address: String,
    /// kubectl logs each connection to this pipe, and exits if the pipe is closed.
    _notes: BufReader<ChildStdout>,
}

impl Forward {
    fn start(cluster: &Cluster, target: &str, port: u16, websocket: bool) -> Result<Forward> {
        let mut command = cluster.kube(&["port-forward", "--address=127.0.0.1", target, &format!(":{port}")]);
        command.env("KUBECTL_PORT_FORWARD_WEBSOCKETS", websocket.to_string());
        let errors = File::create(cluster.dir().join("forward.log"))?;
        let mut process = command.stdout(Stdio::piped()).stderr(errors).spawn().context("cannot start kubectl")?;
        let mut notes = BufReader::new(process.stdout.take().context("it is piped")?);
        let mut first = String::new();
        notes.read_line(&mut first)?;
        let address = first.split_whitespace().nth(2).unwrap_or_default().to_owned();
        let forward = Forward { process, address, _notes: notes };
        ensure!(first.starts_with("Forwarding from 127.0.0.1:"), "{first:?}; {}", errors_of(cluster)?);
        Ok(forward)
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn errors_of(cluster: &Cluster) -> Result<String> {
    Ok(std::fs::read_to_string(cluster.dir().join("forward.log"))?)
}

fn ports_are_forwarded(cluster: &Cluster) -> Result<()> {
    for (target, port, websocket) in [("service/front", 80, true), ("pod/front", 8080, false)] {
        let forward = Forward::start(cluster, target, port, websocket)?;
        let address = forward.address.as_str();
        let answers: Vec<Result<String>> = std::thread::scope(|scope| {
            let callers: Vec<_> = (0..8).map(|_| scope.spawn(move || page(address))).collect();
            callers.into_iter().map(|caller| caller.join().expect("no caller panics")).collect()
        });
        for answer in answers {
            ensure!(answer? == "front", "{target}, WebSocket: {websocket}; {}", errors_of(cluster)?);
        }
    }
    let forward = Forward::start(cluster, "pod/front", 9, true)?;
    let _ = page(&forward.address);
    until("why port 9 does not answer", 10, || Ok(errors_of(cluster)?.contains("connection refused").then_some(())))
}

fn a_pod_is_run_attached_to_and_removed(cluster: &Cluster) -> Result<()> {
    let words = cluster.dir().join("words");
    std::fs::write(&words, "hello\n")?;
    let mut command = cluster.kube(&["run", "echo", "-i", "--rm", "--restart=Never", "--image=busybox"]);
    command.args(["--image-pull-policy=IfNotPresent", "--", "sh", "-c", "read word; echo heard $word; exit 3"]);
    let output = command.stdin(File::open(&words)?).output().context("cannot start kubectl")?;
    let said = String::from_utf8_lossy(&output.stdout);
    ensure!(said.contains("heard hello") && output.status.code() == Some(3), "{output:?}");
    ensure!(cluster.object("pod", "echo")?.is_none(), "--rm removes it");

    let (there, back) = ("front:/tmp/copied", cluster.dir().join("back"));
    run(&mut cluster.kube(&["cp", &words.to_string_lossy(), there]))?;
    run(&mut cluster.kube(&["cp", there, &back.to_string_lossy()]))?;
    ensure!(std::fs::read_to_string(&back)? == "hello\n", "a copy of the copy is the same");
    Ok(())
}

fn usage_is_shown(cluster: &Cluster) -> Result<()> {
    let mut busy = cluster.kube(&["run", "busy", "--image=busybox", "--image-pull-policy=IfNotPresent"]);
    run(busy.args(["--", "sh", "-c", "while :; do :; done"]))?;
    until("a busy pod's share of a processor", 30, || {
        let row = capture(&mut cluster.kube(&["top", "pod", "busy", "--no-headers"]))?;
        let cpu = row.split_whitespace().nth(1).and_then(|cell| cell.strip_suffix('m')?.parse::<u32>().ok());
        Ok((cpu.with_context(|| row.clone())? >= 100).then_some(()))
    })?;
    let nodes = capture(&mut cluster.kube(&["top", "node", "--no-headers"]))?;
    ensure!(nodes.lines().count() == 1 && nodes.contains('%') && nodes.contains("Mi"), "{nodes}");
    run(&mut cluster.kube(&["delete", "pod", "busy", "--grace-period=1"]))
}

/// A terminal with its size and the command's exit code, by either protocol; `script` gives kubectl one.
fn a_terminal_reaches_a_pod(cluster: &Cluster) -> Result<()> {
    let own = cluster.kube(&[]);
    let shell = "run term --image=busybox --image-pull-policy=IfNotPresent -it --attach=false --restart=Never";
    run(cluster.kube(&[]).args(shell.split(' ')))?;
    run(&mut cluster.kube(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/term"]))?;
    let mut follower = cluster.kube(&["logs", "-f", "term"]);
    let follower = follower.stdout(Stdio::piped()).spawn()?;
    for (verb, websocket, code) in
        [("exec -it term -- sh", true, 4), ("exec -it term -- sh", false, 4), ("attach -it term", false, 0)]
    {
        let line = format!("stty rows 31 cols 97; {} {verb}", own.get_program().display());
        let mut command = Command::new("timeout");
        command
            .args(["60", "script", "-qec", &line, "/dev/null"])
            .envs(own.get_envs().map(|(name, value)| (name, value.unwrap_or_default())));
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websocket.to_string());
        let mut terminal = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut keys = terminal.stdin.take().context("it is piped")?;
        keys.write_all(b"until stty size | grep '31 97'; do sleep 0.1; done; tty; exit 4\n")?;
        let output = terminal.wait_with_output()?;
        let shown = String::from_utf8_lossy(&output.stdout);
        ensure!(
            shown.contains("/dev/pts/") && output.status.code() == Some(code),
            "{verb}, WebSocket: {websocket}: {output:?}"
        );
    }
    let followed = follower.wait_with_output()?;
    ensure!(
        String::from_utf8_lossy(&followed.stdout).contains("/dev/pts/"),
        "logs -f goes on to the end: {followed:?}"
    );
    Ok(())
}

fn the_small_verbs_answer(cluster: &Cluster) -> Result<()> {
    for (line, words) in [
        ("apply -f examples/claim.yaml -f examples/pod.yaml", "pod/shell created"),
        ("expose pod front --name=side --port=81 --target-port=8080", "service/side exposed"),
        ("get svc -A -o custom-columns=IN:.metadata.namespace,TO:.spec.ports[0].targetPort", "default   8080"),
        ("api-versions", "apps/v1\n"),
        ("describe nodes", "Non-terminated Pods"),
        ("config set-context --current --namespace=kube-node-lease", "modified"),
        ("get leases -o name", "lease.coordination.k8s.io/"),
        ("config set-context --current --namespace=default", "modified"),
        ("wait pod/shell --for=condition=Ready --timeout=90s", "condition met"),
    ] {
        let said = capture(cluster.kube(&[]).args(line.split(' ')))?;
        ensure!(said.contains(words), "{line}: {said}");
    }
    until("the exposed pod", 30, || Ok(cluster.in_pod("shell", "wget -qO- side:81")?.contains("front").then_some(())))?;
    cluster.in_pod("shell", "fallocate -l 100M /data/large")?;
    let node = capture(&mut cluster.kube(&["get", "pod", "shell", "-o", "jsonpath={.spec.nodeName}"]))?;
    let summary = capture(&mut cluster.kube(&["get", "--raw", &format!("/api/v1/nodes/{node}/proxy/stats/summary")]))?;
    let summary: serde_json::Value = serde_json::from_str(&summary)?;
    let used = summary["pods"].as_array().into_iter().flatten().find_map(|pod| pod["volume"][0]["usedBytes"].as_u64());
    ensure!(used.is_some_and(|bytes| (100..200).contains(&(bytes >> 20))), "how full the claim is: {summary}");
    run(&mut cluster.kube(&["delete", "pod/shell", "pvc/data", "--wait=false"]))
}

fn own_addresses() -> Result<String> {
    capture(Command::new("ip").args(["-4", "address", "show", "dev", "lo"]))
}

#[test]
fn kubectl_does_what_people_ask_of_it() -> Result<()> {
    let mut cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    run(&mut cluster.kube(&["apply", "-f", "examples/load-balancer.yaml"]))?;
    run(&mut cluster.kube(&["wait", "--for=condition=Ready", "--timeout=60s", "pod/front"]))?;
    ports_are_forwarded(&cluster)?;
    a_pod_is_run_attached_to_and_removed(&cluster)?;
    the_small_verbs_answer(&cluster)?;
    a_terminal_reaches_a_pod(&cluster)?;
    usage_is_shown(&cluster)?;

    // Without a pool there is no address, and the cluster reports the remedy, which the test then applies.
    ensure!(capture(&mut cluster.kube(&["get", "service", "front"]))?.contains("<pending>"), "there is no pool yet");
    until("what to do", 10, || {
        let events = capture(&mut cluster.kube(&["events", "--for", "service/front"]))?;
        Ok(events.contains("cairn up --load-balancer-pool").then_some(()))
    })?;
    run(&mut cluster.cairn(&["down"]))?;
    run(&mut cluster.cairn(&["up", "--quiet", "--load-balancer-pool", POOL]))?;
    let address = until("an address", 20, || {
        let service = cluster.object("service", "front")?.context("the Service is gone")?;
        Ok(service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned))
    })?;
    ensure!(address == "198.51.100.8", "{address} is not the first of {POOL}");
    let outside = format!("{address}:80");
    until("an answer at the address", 60, || Ok((page(&outside)? == "front").then_some(())))?;
    ensure!(own_addresses()?.contains(&address), "the node answers for it");
    run(&mut cluster.kube(&["delete", "service", "front"]))?;
    until("the address to be free", 10, || Ok((!own_addresses()?.contains(&address)).then_some(())))?;
    cluster.reset()
}
