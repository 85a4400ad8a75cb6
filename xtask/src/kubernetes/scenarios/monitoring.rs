//! The chart's monitoring: a real Prometheus scrapes every pod as the PodMonitor says, with the chart's Secret and rules.
//! Then the plugin's commands that show the cluster.
//!
//! The Prometheus Operator does not run here. This file does its part: it turns the PodMonitor into a scrape configuration.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command};

use anyhow::{Context, Result, ensure};
use cairn_tests::{capture, output};
use serde_json::{Value, json};

use super::plugin::Plugin;
use crate::kubernetes::host::CONTROL_PLANE;
use crate::kubernetes::{Kube, Writer};

const TIMEOUT_SECONDS: u64 = 240;
/// In the control plane's network namespace.
const ADDRESS: &str = "127.0.0.1:9090";
const VALUES: &str = "monitoring: {enabled: true, labels: {release: stack}, podMonitor: {interval: 5s}, \
                      prometheusRule: {docsUrl: 'https://example.com/docs/'}}";

pub(super) fn monitoring(k: &Kube) -> Result<()> {
    let writer = Writer::start(k, "writer")?;
    let before = scraped_pods(k)?;
    for (kind, plural) in [("PodMonitor", "podmonitors"), ("PrometheusRule", "prometheusrules")] {
        k.apply(&definition(kind, plural).to_string())?;
    }
    k.kubectl("wait --for=condition=Established crd --all")?;
    k.upgrade(&[&k.values(VALUES)?])?;
    let uids = |pods: &[Value]| pods.iter().map(|pod| pod["metadata"]["uid"].clone()).collect::<Vec<_>>();
    ensure!(uids(&scraped_pods(k)?) == uids(&before), "enabling monitoring has replaced pods");
    check_objects(k)?;

    let prometheus = Prometheus::start(k, &before)?;
    let is_daemon = |container: &&Value| container["args"].to_string().contains("--metrics=");
    let daemons = before.iter().flat_map(|pod| list(&pod["spec"]["containers"])).filter(is_daemon).count();
    let all_up = format!("count(up{{job='cairn'}} == 1) == {daemons} and count(up) == {daemons}");
    prometheus.expect(&all_up)?;
    prometheus.expect("count(count by (role) (cairn_build_info{node='node-1'})) == 5")?;
    prometheus.expect("cairn_health_status == 0")?;
    prometheus.expect("cairn:health_check:raised{code='META_SINGLE'}")?;
    let claim = format!("namespace='default', pvc='{}'", writer.claim());
    prometheus.expect(&format!("cairn_volume_info{{{claim}}}"))?;
    prometheus.expect(&format!("cairn_volume_operations_total{{{claim}, op='write'}} > 0"))?;
    prometheus.expect("absent(ALERTS{alertstate='firing'})")?;

    // The Secret outlives an upgrade of the chart, and follows a rotation of the CA.
    let secret = || anyhow::Ok(k.get("secret cairn-prometheus -n cairn")?["data"].take());
    let first = secret()?;
    k.upgrade(&[&k.values(VALUES)?])?;
    ensure!(secret()? == first, "`helm upgrade` has changed the credential");
    k.kubectl("exec -n cairn cairn-meta-0 -c meta -- cairn security rotate-ca --timeout=3m")?;
    prometheus.expect("max(up) == 0")?;
    k.until("scrapes with the renewed credential", TIMEOUT_SECONDS, || {
        prometheus.mount_secret()?;
        prometheus.query(&all_up)
    })?;
    drop(prometheus);

    let folder = tempfile::tempdir_in("/var/tmp")?;
    let plugin = Plugin::install(k, folder.path())?;
    reports(&plugin, &writer)?;
    support_bundle(&plugin, daemons)?;
    dashboard(&plugin, &writer)?;
    writer.verify().map(drop)
}

fn reports(plugin: &Plugin<'_>, writer: &Writer) -> Result<()> {
    plugin.k.say("kubectl cairn version, df, top and doctor");
    let version = plugin.json("version")?;
    ensure!(version["cluster"]["builds"][0]["build"] == version["client"]["build"], "{version}");
    let df = plugin.json("df")?;
    ensure!(df["pools"][0]["volumes"] == 1 && df["total"]["used"].as_u64() > Some(0), "{df}");
    plugin.k.until("`top` to show the writer's claim", TIMEOUT_SECONDS, || {
        let top = plugin.json("top --by claim --namespace default")?;
        ensure!(top["rows"][0]["pvc"] == writer.claim() && top["rows"][0]["write_iops"].as_f64() > Some(0.0), "{top}");
        Ok(Some(()))
    })?;
    // It may warn about the machine that runs this test.
    let doctor = output(&mut plugin.command("--node node-1 doctor -o json"))?;
    let report: Value = serde_json::from_slice(&doctor.stdout).with_context(|| format!("{doctor:?}"))?;
    ensure!(
        report["checks"][0].is_object() && list(&report["checks"]).all(|one| one["status"] != "failed"),
        "{report}"
    );
    Ok(())
}

fn support_bundle(plugin: &Plugin<'_>, daemons: usize) -> Result<()> {
    plugin.k.say("kubectl cairn support-bundle");
    let bundle = plugin.json("support-bundle bundle.tar.gz")?;
    ensure!(bundle["missing"] == json!([]), "{bundle}");
    let tar = |flags: &str| capture(Command::new("tar").args([flags, "bundle.tar.gz"]).current_dir(plugin.folder));
    let names = tar("-tzf")?;
    ensure!(names.matches(".metrics.txt").count() == daemons && names.contains("cairn-meta-0/meta.log"), "{names}");
    ensure!(!tar("-xzOf")?.contains("PRIVATE KEY-----"), "the bundle has a private key");
    Ok(())
}

fn dashboard(plugin: &Plugin<'_>, writer: &Writer) -> Result<()> {
    let (k, printed) = (plugin.k, plugin.folder.join("dashboard.json"));
    k.say("kubectl cairn dashboard");
    let mut server =
        plugin.command("dashboard --listen 127.0.0.1:0 -o json").stdout(File::create(&printed)?).spawn()?;
    let get = |url: &str| {
        let mut curl = on_control_plane(k, "curl")?;
        curl.args("-sSf --noproxy * --max-time 60 --cookie jar --cookie-jar jar".split(' '));
        capture(curl.arg(url).current_dir(plugin.folder))
    };
    let browse = || {
        let links: Value =
            k.until("the login link", TIMEOUT_SECONDS, || Ok(Some(std::fs::read_to_string(&printed)?.parse()?)))?;
        let (url, login) = links["url"].as_str().zip(links["login_url"].as_str()).context("no link")?;
        let volumes = format!("{}/volumes", url.trim_end_matches('/'));
        ensure!(get(&volumes).is_err(), "{volumes} needs no login");
        get(login)?;
        k.until("the page of the writer's volume, with its pod", TIMEOUT_SECONDS, || {
            let listing = get(&volumes)?;
            let id = listing.split("href=\"/volumes/").nth(1).and_then(|rest| rest.split('"').next());
            let page = get(&format!("{volumes}/{}", id.with_context(|| format!("no volume in {listing}"))?))?;
            ensure!(page.contains(&writer.claim()) && page.contains(&writer.pod()), "{page}");
            Ok(Some(()))
        })
    };
    let browsed = browse();
    capture(Command::new("kill").args(["-TERM", &server.id().to_string()]))?;
    let status = server.wait()?;
    browsed?;
    ensure!(status.success(), "the dashboard ended with {status}");
    Ok(())
}

/// A program in the network namespace that kubectl runs in.
fn on_control_plane(k: &Kube, program: &str) -> Result<Command> {
    let pid = k.host(CONTROL_PLANE).pid().context("the control plane is off")?;
    let mut command = Command::new("nsenter");
    command.args([&format!("--target={pid}"), "--net", program]);
    Ok(command)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn scraped_pods(k: &Kube) -> Result<Vec<Value>> {
    k.items("pods -n cairn -l app.kubernetes.io/part-of=cairn --field-selector=status.phase=Running")
}

/// A definition without a schema, in place of the operator's.
fn definition(kind: &str, plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.monitoring.coreos.com")},
        "spec": {
            "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    })
}

/// What Prometheus does not exercise. This cluster's network enforces no policy.
fn check_objects(k: &Kube) -> Result<()> {
    let rules = k.get("prometheusrule cairn -n cairn")?;
    ensure!(rules["metadata"]["labels"]["release"] == "stack", "{}", rules["metadata"]);
    ensure!(rules.to_string().contains("https://example.com/docs/operating/health.md#osd_down"), "no runbook link");
    let board = k.items("configmaps -n cairn -l grafana_dashboard=1")?.pop().context("no Grafana board")?;
    let board: Value = serde_json::from_str(board["data"]["cairn.json"].as_str().context("no cairn.json")?)?;
    ensure!(board["uid"] == "cairn", "{board}");
    let ingress = k.get("networkpolicy cairn-metrics -n cairn")?["spec"]["ingress"][0].take();
    for pod in scraped_pods(k)? {
        for port in list(&pod["spec"]["containers"]).flat_map(|container| list(&container["ports"])) {
            let is_metrics = port["name"].as_str().is_some_and(|name| name.starts_with("metrics"));
            let is_open = list(&ingress["ports"]).any(|open| open["port"] == port["containerPort"]);
            ensure!(is_open == is_metrics, "the policy {ingress} is wrong for {port}");
        }
    }
    Ok(())
}

/// One target for each port of each container, with the labels of Prometheus' pod discovery and of the operator.
fn targets(pod: &Value) -> Vec<Value> {
    let (metadata, ip) = (&pod["metadata"], pod["status"]["podIP"].as_str().unwrap_or_default());
    let mut targets = Vec::new();
    for container in list(&pod["spec"]["containers"]) {
        for port in list(&container["ports"]) {
            let labels = json!({
                "__meta_kubernetes_pod_name": metadata["name"],
                "__meta_kubernetes_pod_node_name": pod["spec"]["nodeName"],
                "__meta_kubernetes_pod_container_name": container["name"],
                "__meta_kubernetes_pod_container_port_name": port["name"],
                "namespace": metadata["namespace"], "pod": metadata["name"], "container": container["name"],
            });
            targets.push(json!({"targets": [format!("{ip}:{}", port["containerPort"])], "labels": labels}));
        }
    }
    targets
}

fn scrape_config(endpoint: &Value, pods: &[Value]) -> Value {
    let relabelings = endpoint["relabelings"].to_string();
    let relabelings = relabelings.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label");
    let tls = &endpoint["tlsConfig"];
    json!({
        "job_name": "podMonitor/cairn/cairn/0",
        "scheme": endpoint["scheme"],
        "scrape_interval": endpoint["interval"],
        "honor_labels": endpoint["honorLabels"],
        "tls_config": {
            "server_name": tls["serverName"], "ca_file": tls["ca"]["secret"]["key"],
            "cert_file": tls["cert"]["secret"]["key"], "key_file": tls["keySecret"]["key"],
        },
        "relabel_configs": relabelings.parse::<Value>().expect("only keys were renamed"),
        "static_configs": pods.iter().flat_map(targets).collect::<Vec<_>>(),
    })
}

struct Prometheus<'a> {
    k: &'a Kube,
    dir: PathBuf,
    tls: Value,
    process: Option<Child>,
}

impl<'a> Prometheus<'a> {
    fn start(k: &'a Kube, pods: &[Value]) -> Result<Self> {
        let monitor = k.get("podmonitor cairn -n cairn")?["spec"].take();
        ensure!(monitor["selector"] == json!({"matchLabels": {"app.kubernetes.io/part-of": "cairn"}}), "{monitor}");
        let (endpoint, dir) = (&monitor["podMetricsEndpoints"][0], k.dir.join("prometheus"));
        std::fs::create_dir_all(&dir)?;
        let config = json!({
            "global": {"evaluation_interval": "5s"},
            "rule_files": ["rules.json"],
            "scrape_configs": [scrape_config(endpoint, pods)],
        });
        std::fs::write(dir.join("config.json"), config.to_string())?;
        std::fs::write(dir.join("rules.json"), k.get("prometheusrule cairn -n cairn")?["spec"].to_string())?;
        let mut prometheus = Self { k, dir, tls: endpoint["tlsConfig"].clone(), process: None };
        k.until("the members to fill the Secret", TIMEOUT_SECONDS, || prometheus.mount_secret().map(Some))?;
        let mut command = prometheus.command("prometheus")?;
        command.args(["--config.file=config.json", "--storage.tsdb.path=data", "--log.level=warn"]);
        prometheus.process = Some(command.arg(format!("--web.listen-address={ADDRESS}")).spawn()?);
        Ok(prometheus)
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = on_control_plane(self.k, program)?;
        command.current_dir(&self.dir);
        Ok(command)
    }

    /// Writes the keys that the PodMonitor names into files, as the operator and the kubelet would. The operator does
    /// that only after a change of the PodMonitor.
    fn mount_secret(&self) -> Result<()> {
        let monitor = self.k.get("podmonitor cairn -n cairn")?["metadata"].take();
        let version = self.k.get("secret cairn-prometheus -n cairn")?["metadata"]["resourceVersion"].take();
        ensure!(monitor["annotations"]["cairn.dev/credential-version"] == version, "not at {version}: {monitor}");
        for source in [&self.tls["ca"]["secret"], &self.tls["cert"]["secret"], &self.tls["keySecret"]] {
            let (name, key) = source["name"].as_str().zip(source["key"].as_str()).context("no Secret is named")?;
            let template = format!("--output=go-template={{{{index .data \"{key}\" | base64decode}}}}");
            let text = self.k.kubectl_args(&["get", "secret", name, "--namespace=cairn", &template])?;
            ensure!(text.starts_with("-----BEGIN"), "{key} of the Secret {name} is not PEM");
            std::fs::write(self.dir.join(key), text)?;
        }
        Ok(())
    }

    /// `Some` if the query has a result.
    fn query(&self, query: &str) -> Result<Option<()>> {
        let url = format!("http://{ADDRESS}");
        let result = capture(self.command("promtool")?.args(["query", "instant", "--format=json", &url, query]))?;
        Ok(list(&result.parse()?).next().map(drop))
    }

    fn expect(&self, query: &str) -> Result<()> {
        self.k.say(query);
        self.k.until(&format!("a result of `{query}`"), TIMEOUT_SECONDS, || self.query(query))
    }
}

impl Drop for Prometheus<'_> {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
