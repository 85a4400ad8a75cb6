//! The node agent, through kubectl: multi-container pods, probes, limits, local volumes, static pods and evictions. The test
//! works with cgroup v1 and v2, and prints which it found.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cairn_tests::{Cluster, UpOptions, capture, root, run, until};
use serde_json::{Value, json};

/// Words are split at spaces.
fn kubectl(cluster: &Cluster, line: &str) -> Result<String> {
    capture(&mut cluster.kube(&line.split(' ').collect::<Vec<_>>()))
}

fn wait(cluster: &Cluster, object: &str, path: &str, value: &str) -> Result<()> {
    println!("{object}: {path} becomes {value}");
    let waited = kubectl(cluster, &format!("wait {object} --timeout=90s --for=jsonpath={{.status.{path}}}={value}"));
    waited.map(drop).with_context(|| kubectl(cluster, &format!("describe {object}")).unwrap_or_default())
}

fn says(cluster: &Cluster, line: &str, words: &str) -> Result<()> {
    until(&format!("{words:?} from `{line}`"), 60, || {
        let said = kubectl(cluster, line)?;
        ensure!(said.contains(words), "{said}");
        Ok(Some(()))
    })
}

fn apply(cluster: &Cluster, manifest: &str) -> Result<()> {
    let file = cluster.dir().join("applied.yaml");
    fs::write(&file, manifest)?;
    run(cluster.kube(&["apply", "-f"]).arg(file))
}

/// A pod that runs a line of shell.
fn pod(name: &str, line: &str, limits: &Value, mut spec: Value) -> String {
    spec["terminationGracePeriodSeconds"] = json!(1);
    spec["containers"] = json!([{"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", line], "resources": {"limits": limits}}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

/// The example, with its hostPath in the cluster's directory.
fn diary(cluster: &Cluster, folder: &str) -> Result<String> {
    let example = fs::read_to_string(root().join("examples/local-volumes.yaml"))?;
    Ok(example.replace("/var/tmp/diary", &cluster.dir().join("agent").join(folder).to_string_lossy()))
}

fn has_cgroup_v2() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

fn containers_live_together(cluster: &Cluster) -> Result<()> {
    let visitor = |line| capture(&mut cluster.kube(&["exec", "together", "-c", "visitor", "--", "sh", "-c", line]));
    kubectl(cluster, "wait pod/together --for=condition=Ready --timeout=90s")?;
    let address = kubectl(cluster, "get pod together -o jsonpath={.status.podIP}")?;
    let seen = visitor("wget -qO- 127.0.0.1:8080; id -g; cat /about/labels /about/memory")?;
    assert_eq!(seen, format!("together at {address}\n3000\napp=\"together\"\n32"));
    let seen = cluster.in_pod("together", "touch /tmp/x 2>&1; cat /proc/1/status")?;
    for words in ["Uid:\t1000", " 2000", "CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2", "Read-only"] {
        ensure!(seen.contains(words), "no {words:?} in {seen}");
    }

    visitor("mv /www/index.html /www/away")?;
    wait(cluster, "pod/together", "containerStatuses[0].ready", "false")?;
    visitor("rm /www/alive")?;
    wait(cluster, "pod/together", "containerStatuses[0].restartCount", "1")?;
    says(cluster, "events --for pod/together", "Liveness probe failed: HTTP probe failed with statuscode: 404")?;
    visitor("mv /www/away /www/index.html")?;
    wait(cluster, "pod/together", "containerStatuses[0].ready", "true")?;
    kubectl(cluster, "set image pod/together visitor=busybox:latest")?;
    wait(cluster, "pod/together", "containerStatuses[1].restartCount", "1")
}

fn files_live_as_long_as_their_volumes(cluster: &Cluster) -> Result<()> {
    says(cluster, "logs diary", "container=1 pod=1 node=1")?;
    // It may end before the command that ends it does.
    let _ = cluster.in_pod("diary", "kill 1");
    says(cluster, "logs diary", "container=1 pod=2 node=2")?;
    let uid = kubectl(cluster, "get pod diary -o jsonpath={.metadata.uid}")?;
    let files = cluster.dir().join("agent/pods").join(uid);
    ensure!(files.exists(), "the pod's files are elsewhere");
    kubectl(cluster, "delete pod diary")?;
    until("the emptyDir to go", 30, || Ok((!files.exists()).then_some(())))?;
    apply(cluster, &diary(cluster, "diary")?)?;
    says(cluster, "logs diary", "container=1 pod=1 node=3")?;
    wait(cluster, "pod/diary", "phase", "Running")?;
    cluster.in_pod("diary", "head -c 2000000 /dev/zero > /pod/large").map(drop)
}

fn start_those_that_end(cluster: &Cluster) -> Result<()> {
    let (once, none) = (json!({"restartPolicy": "Never"}), json!({}));
    let fills = "head -c 3000000 /dev/zero > /large; sleep 999";
    let pods = [
        pod("wordy", fills, &json!({"ephemeral-storage": "1Mi"}), once),
        pod("late", "sleep 999", &none, json!({"activeDeadlineSeconds": 3})),
        pod("outside", "readlink /proc/self/ns/net", &none, json!({"hostNetwork": true, "restartPolicy": "Never"})),
        pod("crashing", "cat /proc/sys/kernel/random/uuid; false", &none, json!({})),
    ];
    apply(cluster, &pods.join("\n"))
}

fn they_end_as_they_should(cluster: &Cluster) -> Result<()> {
    wait(cluster, "pod/late", "reason", "DeadlineExceeded")?;
    says(cluster, "logs outside", &fs::read_link("/proc/self/ns/net")?.to_string_lossy())?;
    says(cluster, "events --for pod/diary", "Usage of EmptyDir volume \"pod\" exceeds the limit \"1Mi\"")?;
    wait(cluster, "pod/wordy", "reason", "Evicted")?;
    let layers = cluster.dir().join("containerd/root");
    let logs = cluster.dir().join("agent/logs");
    for (folder, left) in [(layers, "*/fs/large"), (logs, "*_crashing_*/0.log")] {
        let mut find = Command::new("find");
        find.arg(folder).args(["-path", left]);
        until(&format!("{left} to go"), 60, || Ok(capture(&mut find)?.is_empty().then_some(())))?;
    }
    until("the last crash to be the previous one", 60, || {
        Ok((kubectl(cluster, "logs crashing")? == kubectl(cluster, "logs crashing --previous")?).then_some(()))
    })
}

fn the_kernel_holds_a_container_to_its_limits(cluster: &Cluster) -> Result<()> {
    let files =
        if has_cgroup_v2() { "memory.max cpu.max" } else { "memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us" };
    let line = format!("cd /sys/fs/cgroup; cat {files}; sleep 1; dd if=/dev/zero of=/dev/null bs=99M count=1; sleep 1");
    apply(
        cluster,
        &pod("greedy", &line, &json!({"memory": "32Mi", "cpu": "500m"}), json!({"restartPolicy": "Never"})),
    )?;
    wait(cluster, "pod/greedy", "containerStatuses[0].state.terminated.reason", "OOMKilled")?;
    says(cluster, "logs greedy", "33554432\n50000")
}

/// Limits the pods' cgroup, as an administrator does to reserve memory for the host. Returns the limit's file.
fn make_the_node_short(cluster: &Cluster) -> Result<PathBuf> {
    let agent = fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid("agent")?.context("no agent")?))?;
    let cgroup = agent.split('\0').skip_while(|word| *word != "--cgroup-parent").nth(1).context("no cgroup")?;
    let limit =
        if has_cgroup_v2() { format!("{cgroup}/memory.max") } else { format!("/memory{cgroup}/memory.limit_in_bytes") };
    let limit = PathBuf::from(format!("/sys/fs/cgroup{limit}"));
    fs::write(&limit, "400M")?;
    kubectl(cluster, "wait -f examples/pressure.yaml --for=condition=Ready --timeout=90s")?;
    // The disk is a tmpfs, so its files count as memory too. Memory must stay short if `fills-disk` is evicted first.
    for (pod, mib) in [("careful", 40), ("fills-disk", 22), ("fills-memory", 270)] {
        cluster.in_pod(pod, &format!("fallocate -l {mib}M /scratch/large"))?;
    }
    says(cluster, "top pod careful --containers", "main")?;
    Ok(limit)
}

fn who_takes_more_than_he_asked_for_leaves(cluster: &Cluster) -> Result<()> {
    for (pod, resource) in [("pod/fills-memory", "memory"), ("pod/fills-disk", "ephemeral-storage")] {
        wait(cluster, pod, "reason", "Evicted")?;
        says(cluster, &format!("events --for {pod}"), &format!("The node was low on resource: {resource}."))?;
    }
    kubectl(cluster, "wait nodes --all --timeout=90s --for=condition=MemoryPressure=False")?;
    kubectl(cluster, "wait nodes --all --timeout=90s --for=condition=DiskPressure=False")?;
    wait(cluster, "pod/careful", "phase", "Running")
}

fn hooks_run_and_settings_are_files(cluster: &Cluster) -> Result<()> {
    kubectl(cluster, "create configmap words --from-literal=first=hello --from-literal=last=goodbye")?;
    let said = cluster.dir().join("agent/said");
    let volumes = json!([{"name": "w", "configMap": {"name": "words"}}, {"name": "s", "hostPath": {"path": said}}]);
    let mut polite: Value = serde_json::from_str(&pod("polite", "sleep 999", &json!({}), json!({"volumes": volumes})))?;
    let hook = |line: &str| json!({"exec": {"command": ["sh", "-c", line]}});
    polite["spec"]["terminationGracePeriodSeconds"] = json!(30);
    let container = &mut polite["spec"]["containers"][0];
    container["command"][2] = json!("trap exit TERM; sleep 999 & wait");
    container["lifecycle"] =
        json!({"postStart": hook("cat /w/first > /s/all"), "preStop": hook("cat /w/last >> /s/all")});
    container["volumeMounts"] = json!([{"name": "w", "mountPath": "/w"}, {"name": "s", "mountPath": "/s"}]);
    apply(cluster, &polite.to_string())?;
    wait(cluster, "pod/polite", "phase", "Running")?;
    kubectl(cluster, "delete pod polite")?;
    assert_eq!(fs::read_to_string(said.join("all"))?, "hellogoodbye");
    Ok(())
}

fn an_ephemeral_volume_is_nobody_elses_claim(cluster: &Cluster) -> Result<()> {
    let node = kubectl(cluster, "get nodes -o jsonpath={.items[0].metadata.name}")?;
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}});
    let claim =
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "my-data"}, "spec": spec});
    let volume = json!({"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": spec}}});
    let pod = pod("my", "true", &json!({}), json!({"nodeName": node, "volumes": [volume]}));
    apply(cluster, &format!("{claim}\n{pod}"))?;
    says(cluster, "events --for pod/my", "claim \"my-data\" was not made for this pod")
}

/// Starts while the API server is stopped. Returns its mirror.
fn a_static_pod_needs_no_server(cluster: &Cluster) -> Result<String> {
    let mirror = kubectl(cluster, "get nodes -o jsonpath=pod/diary-{.items[0].metadata.name}")?;
    let server = cluster.pid("apiserver")?.context("no API server")?.to_string();
    fs::write(cluster.dir().join("agent/diary.yaml"), diary(cluster, "static")?)?;
    run(Command::new("kill").args(["-STOP", &server]))?;
    let started = until("the static pod", 60, || {
        let _ = fs::rename(cluster.dir().join("agent/diary.yaml"), cluster.dir().join("agent/manifests/diary.yaml"));
        Ok(cluster.dir().join("agent/static/starts").exists().then_some(()))
    });
    run(Command::new("kill").args(["-CONT", &server])).and(started)?;
    says(cluster, &format!("get {mirror}"), "Running")?;
    let forged = kubectl(cluster, "run forged --image=busybox --annotations=kubernetes.io/config.mirror=1");
    ensure!(format!("{forged:?}").contains("is set by a node"), "{forged:?}");
    kubectl(cluster, &format!("delete {mirror} --wait=false"))?;
    cluster.kill("agent")?;
    says(cluster, &format!("get {mirror}"), "Running")?;
    says(cluster, &format!("logs {mirror}"), "container=1 pod=1 node=1")?;
    says(cluster, &format!("top {}", mirror.replace('/', " ")), "Mi")?;
    Ok(mirror)
}

fn small_cluster() -> Result<Cluster> {
    let cluster = Cluster::up(UpOptions { members: Some(1), osds: Some(1), ..UpOptions::default() })?;
    ensure!(cluster.has_kubectl(), "this test drives kubectl: put it on the PATH, or name it in KUBECTL");
    Ok(cluster)
}

/// All that depends on the version of cgroups.
#[test]
fn cgroups_limit_pods_and_a_node_that_runs_short_evicts() -> Result<()> {
    println!("cgroup v{}", if has_cgroup_v2() { 2 } else { 1 });
    let mut cluster = small_cluster()?;
    let pods = cluster.dir().join("agent/pods");
    fs::create_dir_all(&pods)?;
    run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=64M", "small-disk"]).arg(pods))?;
    kubectl(&cluster, "apply -f examples/pressure.yaml")?;
    the_kernel_holds_a_container_to_its_limits(&cluster)?;
    let limit = make_the_node_short(&cluster)?;
    who_takes_more_than_he_asked_for_leaves(&cluster)?;
    cluster.reset()?;
    ensure!(!limit.exists(), "the pods' cgroup is left");
    Ok(())
}

#[test]
fn a_node_does_what_pods_ask_for() -> Result<()> {
    let mut cluster = small_cluster()?;
    let agent = cluster.dir().join("agent");
    kubectl(&cluster, "apply -f examples/containers.yaml")?;
    apply(&cluster, &diary(&cluster, "diary")?)?;
    start_those_that_end(&cluster)?;
    files_live_as_long_as_their_volumes(&cluster)?;
    containers_live_together(&cluster)?;
    hooks_run_and_settings_are_files(&cluster)?;
    an_ephemeral_volume_is_nobody_elses_claim(&cluster)?;
    they_end_as_they_should(&cluster)?;
    let mirror = a_static_pod_needs_no_server(&cluster)?;
    fs::remove_file(agent.join("manifests/diary.yaml"))?;
    fs::write(agent.join("manifests/last.yaml"), diary(&cluster, "last")?.replace("name: diary", "name: last"))?;
    kubectl(&cluster, &format!("wait {mirror} --for=delete --timeout=60s"))?;
    let (stopped, started) = (agent.join("static/stops"), agent.join("last/starts"));
    until("pods to follow their files", 60, || Ok((stopped.exists() && started.exists()).then_some(())))?;
    run(&mut cluster.cairn(&["down"]))?;
    ensure!(agent.join("last/stops").exists(), "a node that is shut down tells its pods");
    cluster.reset()
}
