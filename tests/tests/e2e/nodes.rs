//! The orchestrator on four hosts, three of them in the control plane: pod networking, restarts that do not disturb pods, and
//! host failures. All scenarios share one cluster, because forming it takes longer than most of them.

use std::collections::BTreeSet;
use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cairn_tests::{Hosts, Signal, address, against_target, capture, output, until};
use serde_json::Value;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const MEMBERS: usize = 3;
/// The one address for load balancers.
const BALANCED: &str = "10.98.0.200";
const FAILOVER_TARGET: Duration = Duration::from_secs(60);

type Scenario = fn(&mut Site) -> Result<()>;

#[test]
fn pods_span_hosts_and_outlive_them() -> Result<()> {
    let pool = format!("{BALANCED}-{BALANCED}");
    let hosts = Hosts::form_with(NAMES.len(), MEMBERS, &["--orchestrator", "--load-balancer-pool", &pool])?;
    let mut site = Site { hosts, desk: 0 };
    site.kubectl("apply -f examples/nodes.yaml -f examples/failover.yaml")?;
    site.whole()?;
    let scenarios: [(&str, Scenario); 9] = [
        ("pods reach each other", pods_reach_each_other),
        ("services are on every node", services_are_on_every_node),
        ("pods reach the API and not the storage", pods_reach_the_api_and_not_the_storage),
        ("pods are placed as they ask", pods_are_placed_as_they_ask),
        ("nodes share volumes", nodes_share_volumes),
        ("restarts disturb no pod", restarts_disturb_no_pod),
        ("pods sit out a lost majority", pods_sit_out_a_lost_majority),
        ("the leader's host loses power", the_leaders_host_loses_power),
        ("a host freezes and thaws", a_host_freezes_and_thaws),
    ];
    for (name, scenario) in scenarios {
        let began = Instant::now();
        scenario(&mut site).with_context(|| {
            format!("{name}:\n{}", site.kubectl("get nodes,pods,leases,events -A -o wide").unwrap_or_default())
        })?;
        println!("{name}: {:.1?}", began.elapsed());
    }
    // Or its host would wait for OSDs that were reset before it.
    site.kubectl("delete -f examples/failover.yaml --cascade=foreground")?;
    site.hosts.reset()
}

/// Pods connect across nodes and namespaces with their own addresses, and with payloads larger than the tunnel's MTU.
fn pods_reach_each_other(site: &mut Site) -> Result<()> {
    site.kubectl("create namespace other")?;
    let run = r#"--overrides={"spec":{"nodeName":"d","terminationGracePeriodSeconds":1}} -- sleep infinity"#;
    site.kubectl(&format!("run -n other guest --image=busybox --image-pull-policy=IfNotPresent {run}"))?;
    site.kubectl("wait -n other pod/guest --for=condition=Ready --timeout=120s")?;
    let guest = site.field("-n other pod/guest", ".status.podIP")?;
    for node in NAMES {
        let pod = site.server_on(node)?;
        let there = site.field(&pod, ".status.podIP")?;
        site.kubectl(&format!("exec {pod} -- truncate -s 1000000 /tmp/large"))?;
        let large = site.kubectl(&format!("exec -n other guest -- timeout 30 wget -qO- {there}:8080/large"))?;
        ensure!(large.len() == 1_000_000, "{} bytes from {node}", large.len());
        until("the guest's own address in the log", 20, || Ok(site.kubectl(&format!("logs {pod}"))?.find(&guest)))?;
        ensure!(page(site.hosts.network().enter(0, "busybox"), &format!("{there}:8080"))? == node);
    }
    all_answer(|| site.kubectl("exec -n other guest -- timeout 10 wget -qO- where.default"))?;
    let refused = output(&mut site.hosts.kubectl(0, &["exec", "-n", "other", "guest", "--", "wget", "10.98.0.254:9"]))?;
    ensure!(String::from_utf8_lossy(&refused.stderr).contains("refused"), "no answer from outside: {refused:?}");
    site.kubectl("delete namespace other --wait=false").map(drop)
}

fn services_are_on_every_node(site: &mut Site) -> Result<()> {
    let (network, service) = (site.hosts.network(), site.field("service/where", ".spec.clusterIP")?);
    for host in 0..NAMES.len() {
        all_answer(|| page(network.enter(host, "busybox"), &service))?;
        all_answer(|| page(network.enter(host, "busybox"), "127.0.0.1:30080"))?;
        all_answer(|| page(network.outside("busybox"), &format!("{}:30080", address(host))))?;
    }
    all_answer(|| page(network.outside("busybox"), BALANCED))
}

/// Busybox lacks modern TLS, so kubectl runs in a pod's network with that pod's credentials.
fn pods_reach_the_api_and_not_the_storage(site: &mut Site) -> Result<()> {
    let pod = site.server_on("d")?;
    let shell = |line: &str| capture(&mut site.hosts.kubectl(0, &["exec", &pod, "--", "sh", "-c", line]));
    let server = shell("echo -n https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT")?;
    let namespace = shell("readlink /proc/1/ns/net")?;
    let mut processes = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path().join("ns/net"));
    let inside = processes.find(|link| link.read_link().is_ok_and(|to| to.as_os_str() == namespace.trim()));
    let given = |file: &str| shell(&format!("cat /var/run/secrets/kubernetes.io/serviceaccount/{file}"));
    let authority = site.hosts.root().join("pod-ca.crt");
    std::fs::write(&authority, given("ca.crt")?)?;
    let mut ask = Command::new("nsenter");
    ask.arg(format!("--net={}", inside.context("no process in the pod")?.display()));
    ask.arg(std::env::var_os("KUBECTL").unwrap_or_else(|| "kubectl".into()));
    ask.args(["auth", "whoami", "--request-timeout=20s", "--server", &server, "--token", &given("token")?]);
    ask.arg("--certificate-authority").arg(authority).env("HOME", site.hosts.root()).env_remove("KUBECONFIG");
    let told = capture(ask.env_remove("HTTPS_PROXY").env_remove("https_proxy"))?;
    ensure!(told.contains("system:serviceaccount:default:default"), "{told}");
    site.kubectl("delete service kubernetes --wait=false")?;
    until("the API's Service to be back", 20, || site.kubectl("get service kubernetes").map(Some))?;

    for pod in [site.server_on("a")?, site.server_on("d")?] {
        let reaches = |port: u16| site.kubectl(&format!("exec {pod} -- nc -w 5 {} {port} -e true", address(0))).is_ok();
        ensure!(
            [7402, 7400, 7410].map(reaches) == [true, false, false],
            "the API server, not metadata or OSD, from {pod}"
        );
    }
    Ok(())
}

fn pods_are_placed_as_they_ask(site: &mut Site) -> Result<()> {
    site.kubectl("apply -f examples/topology.yaml")?;
    site.kubectl("rollout status deployment/placed --timeout=120s")?;
    let nodes = site.field("pods -l app=placed --sort-by=.spec.nodeName", ".items[*].spec.nodeName")?;
    ensure!(nodes == "c c d d", "{nodes}");
    site.kubectl("delete -f examples/topology.yaml --cascade=foreground --timeout=120s").map(drop)
}

/// ReadOnlyMany and raw ReadWriteMany, with two replicas that the scheduler spreads by default.
fn nodes_share_volumes(site: &mut Site) -> Result<()> {
    let shell = |pod: &str, line: &str| capture(&mut site.hosts.kubectl(0, &["exec", pod, "--", "sh", "-c", line]));
    site.kubectl("apply -f examples/claim.yaml -f examples/pod.yaml")?;
    site.kubectl("wait pod/shell --for=condition=Ready --timeout=120s")?;
    shell("shell", "echo for all > /data/file")?;
    site.kubectl("delete pod shell")?;
    let at_rest = || {
        patiently("only the writer's attachment", || {
            Ok((site.kubectl("get volumeattachments -o name")?.lines().count() == 1).then_some(()))
        })
    };
    at_rest()?;
    site.kubectl("apply -f examples/shared-volumes.yaml")?;
    site.kubectl("rollout status statefulset/sharer --timeout=120s")?;
    ensure!(site.field("pod/sharer-0", ".spec.nodeName")? != site.field("pod/sharer-1", ".spec.nodeName")?);
    for (one, other) in [("sharer-0", "sharer-1"), ("sharer-1", "sharer-0")] {
        ensure!(shell(one, "cat /library/file && hostname | dd of=/dev/board conv=fsync")? == "for all\n");
        ensure!(shell(other, "dd if=/dev/board iflag=direct bs=4096 count=1")?.starts_with(one));
    }
    site.kubectl("delete -f examples/shared-volumes.yaml -f examples/claim.yaml --timeout=120s")?;
    at_rest()
}

fn restarts_disturb_no_pod(site: &mut Site) -> Result<()> {
    let lives = || site.field("pods", ".items[*].status.containerStatuses[*].containerID");
    let before = lives()?;
    let mut killed = Vec::new();
    for host in 0..NAMES.len() {
        for role in ["apiserver", "controllers", "scheduler", "relay", "agent", "containerd", "csi"] {
            if let Some(pid) = site.hosts.pid(host, role)? {
                site.hosts.signal(host, role, Signal::Kill)?;
                killed.push((host, role, pid));
            }
        }
    }
    ensure!(killed.len() == 3 * 7 + 4, "{killed:?}");
    for (host, role, pid) in killed {
        all_answer(|| page(site.hosts.network().outside("busybox"), BALANCED))?;
        until(role, 60, || Ok(site.hosts.pid(host, role)?.filter(|next| *next != pid)))?;
    }
    for node in NAMES {
        patiently("a command in a pod", || site.kubectl(&format!("exec {} -- true", site.server_on(node)?)).map(Some))?;
    }
    site.whole()?;
    ensure!(lives()? == before, "containers were restarted");
    Ok(())
}

/// The outage outlasts a node's lease. The next scenario shows that no node was declared dead afterwards.
fn pods_sit_out_a_lost_majority(site: &mut Site) -> Result<()> {
    // Until it is renewed, the Lease may name a process that the previous scenario ended.
    let renewed = || site.field("-n kube-system lease/cairn-controllers", ".spec.renewTime");
    let last = renewed()?;
    until("a leader", 60, || Ok((renewed()? != last).then_some(())))?;
    let leader = number(&site.field("-n kube-system lease/cairn-controllers", ".spec.holderIdentity")?)?;
    let (before, leading) = (site.field("pods", ".items[*].metadata.uid")?, site.hosts.pid(leader, "controllers")?);
    let members =
        |signal| (1..MEMBERS).try_for_each(|host| site.hosts.signal(host, &format!("meta-{}", host + 1), signal));
    members(Signal::Stop)?;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(22) {
        all_answer(|| page(site.hosts.network().outside("busybox"), BALANCED))?;
    }
    let after = site.hosts.pid(leader, "controllers")?;
    members(Signal::Continue)?;
    ensure!(after != leading, "the controllers lead on without their lease");
    site.whole()?;
    ensure!(site.field("pods", ".items[*].metadata.uid")? == before, "pods were replaced");
    Ok(())
}

/// The worst host to lose: it runs the pod, a metadata member, an OSD, and the controllers that would detect the loss.
fn the_leaders_host_loses_power(site: &mut Site) -> Result<()> {
    let victim = number(&site.field("-n kube-system lease/cairn-controllers", ".spec.holderIdentity")?)?;
    site.move_writer(victim)?;
    site.lose(victim, Signal::Kill, "failover after a power cut")?;
    // A freshly booted kernel has no rules and no tunnel.
    capture(site.hosts.network().enter(victim, "sh").args(["-c", "nft flush ruleset && ip link delete cairn7402v"]))?;
    site.hosts.up(victim)?;
    site.whole()?;
    patiently("every node's pod to answer", || {
        all_answer(|| page(site.hosts.network().outside("busybox"), BALANCED)).map(Some)
    })?;
    // Leftovers from before the restart must not get in the way.
    site.move_writer(victim)?;
    site.lines().map(drop)
}

/// Pauses the host that serves the load balancer address. When it resumes, it still believes that it has the volume.
fn a_host_freezes_and_thaws(site: &mut Site) -> Result<()> {
    let victim = number(&site.field("service/where", r".metadata.annotations.cairn\.dev/answered-by")?)?;
    site.move_writer(victim)?;
    let agent = site.hosts.dir(victim).join("agent");
    let staged = || -> Result<Option<String>> {
        let mounts = std::fs::read_to_string("/proc/self/mounts")?;
        let points = mounts.lines().filter(|line| line.contains(" ext4 ")).filter_map(|line| line.split(' ').nth(1));
        Ok(points.map(str::to_owned).find(|point| std::path::Path::new(point).starts_with(&agent)))
    };
    let mut late = std::fs::File::options().write(true).open(staged()?.context("no volume there")? + "/lines")?;
    site.lose(victim, Signal::Stop, "failover after a freeze")?;
    let writer = std::thread::spawn(move || late.write_all(b"late").and_then(|()| late.sync_data()));
    site.hosts.network().plug(victim, true)?;
    site.hosts.signal_all(victim, Signal::Continue);
    until("an answer to the late write", 120, || Ok(writer.is_finished().then_some(())))?;
    ensure!(matches!(writer.join(), Ok(Err(_))), "the old node's write was taken");
    patiently("the old node to let go of the volume", || Ok(staged()?.is_none().then_some(())))?;
    site.whole()?;
    // After a fresh mount, the data comes from the OSDs.
    site.move_writer(victim)?;
    site.lines().map(drop)
}

/// The cluster, and the host on which the administrator runs commands.
struct Site {
    hosts: Hosts,
    desk: usize,
}

impl Site {
    fn kubectl(&self, words: &str) -> Result<String> {
        Ok(capture(&mut self.hosts.kubectl(self.desk, &words.split(' ').collect::<Vec<_>>()))?.trim().to_owned())
    }

    fn field(&self, object: &str, path: &str) -> Result<String> {
        self.kubectl(&format!("get {object} --request-timeout=10s -o jsonpath={{{path}}}"))
    }

    fn server_on(&self, node: &str) -> Result<String> {
        self.kubectl(&format!("get pods -l app=where --field-selector spec.nodeName={node} -o name"))
    }

    /// Waits until every node is ready with its pods, and all copies of the data are in sync.
    fn whole(&self) -> Result<()> {
        patiently("every node and pod to be ready", || {
            let ready = self.field("nodes,pods", r#".items[*].status.conditions[?(@.type=="Ready")].status"#)?;
            ensure!(ready == ["True"; 2 * NAMES.len() + 1].join(" "), "{ready}");
            Ok(self.field("nodes", ".items[*].spec.taints[*].key")?.is_empty().then_some(()))
        })?;
        self.hosts.healthy(self.desk, 120).map(drop)
    }

    /// Waits until the writer has written on such a host.
    fn writes(&self, fits: impl Fn(usize) -> bool) -> Result<()> {
        patiently("the writer to write", || {
            let pod: Value = serde_json::from_str(&self.kubectl("get pod diary-0 --request-timeout=10s -o json")?)?;
            let node = pod["spec"]["nodeName"].as_str().context("on no node")?;
            Ok((fits(number(node)?) && self.kubectl("logs diary-0")?.ends_with(&format!(" {node}"))).then_some(()))
        })
    }

    /// Moves the writer by draining every other node.
    fn move_writer(&self, host: usize) -> Result<()> {
        let others = format!("-l kubernetes.io/hostname!={}", NAMES[host]);
        self.kubectl(&format!("drain {others} --pod-selector app=diary --timeout=120s"))?;
        self.writes(|found| found == host)?;
        self.kubectl(&format!("uncordon {others}")).map(drop)
    }

    /// Reads the volume's content, and checks that no line is missing or corrupt.
    fn lines(&self) -> Result<String> {
        let lines = self.kubectl("exec diary-0 -- cat /data/lines")?;
        ensure!(lines.lines().enumerate().all(|(at, line)| line.starts_with(&format!("{at} "))), "{lines}");
        Ok(lines)
    }

    /// The writer's host becomes unreachable, and the cluster recovers without an administrator.
    fn lose(&mut self, victim: usize, signal: Signal, figure: &str) -> Result<()> {
        self.desk = (victim + 1) % MEMBERS;
        let durable = self.kubectl("logs diary-0")?;
        let began = Instant::now();
        self.hosts.network().plug(victim, false)?;
        self.hosts.signal_all(victim, signal);
        self.writes(|found| found != victim)?;
        against_target(figure, began.elapsed(), FAILOVER_TARGET)?;
        ensure!(self.lines()?.contains(&durable), "lost some of\n{durable}");
        for _ in 0..20 {
            page(self.hosts.network().outside("busybox"), BALANCED)?;
        }
        let silenced = self.field("events --field-selector reason=NodeNotReady", ".items[*].involvedObject.name")?;
        ensure!(silenced == NAMES[victim], "taken for dead: {silenced}");
        self.kubectl("delete events --field-selector reason=NodeNotReady").map(drop)
    }
}

fn number(node: &str) -> Result<usize> {
    NAMES.iter().position(|name| *name == node).with_context(|| format!("`{node}` is no node"))
}

fn page(mut busybox: Command, url: &str) -> Result<String> {
    Ok(capture(busybox.args(["timeout", "10", "busybox", "wget", "-Y", "off", "-qO-", url]))?.trim().to_owned())
}

/// Sends requests until the pod of each node has answered. No call may fail.
fn all_answer(mut ask: impl FnMut() -> Result<String>) -> Result<()> {
    let mut heard = BTreeSet::new();
    for _ in 0..200 {
        heard.insert(ask()?);
        if heard.iter().eq(NAMES) {
            return Ok(());
        }
    }
    anyhow::bail!("only {heard:?} answered")
}

/// Slow polling, for checks that each run kubectl and would take CPU time from the cluster.
fn patiently<T>(what: &str, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    until(what, 150, || {
        let answer = ask();
        if !matches!(answer, Ok(Some(_))) {
            std::thread::sleep(Duration::from_millis(500));
        }
        answer
    })
}
