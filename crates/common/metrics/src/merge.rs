//! Reads the metrics of several daemons from their unix sockets, and merges them into one page.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::page::{END, TIMEOUT_HEADER};
use crate::{Gauges, escape_label};

/// The largest response of one daemon. A larger one counts as a failed scrape.
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// The merged metrics of a node's daemons, which are given as name and socket. Each series gets the labels `node` and
/// `daemon`, and `cairn_daemon_up` says which daemons have answered within `timeout`.
pub async fn merge_daemons(node: &str, daemons: Vec<(String, PathBuf)>, timeout: Duration) -> String {
    let start = |(name, socket): (String, PathBuf)| {
        (name, tokio::spawn(async move { tokio::time::timeout(timeout, scrape(&socket, timeout)).await? }))
    };
    let scrapes: Vec<_> = daemons.into_iter().map(start).collect();
    let mut pages = Vec::new();
    for (name, scrape) in scrapes {
        let page = scrape.await.unwrap_or_else(|error| Err(error.into()));
        let page = page.inspect_err(|error| tracing::debug!(daemon = name, %error, "cannot read a daemon's metrics"));
        pages.push((name, page.ok()));
    }
    merge(node, &pages)
}

async fn scrape(socket: &Path, timeout: Duration) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    let request = format!("GET /metrics HTTP/1.0\r\n{TIMEOUT_HEADER}: {}\r\n\r\n", timeout.as_secs_f64());
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response).await?;
    // Neither an error message nor a truncated page has the last line.
    let page = response.split_once("\r\n\r\n").and_then(|(_, body)| body.strip_suffix(END));
    page.map(str::to_owned).ok_or_else(|| io::Error::other("the response is not a complete metrics page"))
}

/// The format wants each metric described once, and all its series together.
fn merge(node: &str, pages: &[(String, Option<String>)]) -> String {
    let mut families: BTreeMap<&str, (BTreeMap<&str, &str>, String)> = BTreeMap::new();
    for (daemon, page) in pages {
        let added = format!("node=\"{}\",daemon=\"{}\"", escape_label(node), escape_label(daemon));
        let mut family = "";
        for line in page.iter().flat_map(|page| page.lines()) {
            if let Some(description) = line.strip_prefix("# ") {
                let mut words = description.split(' ');
                let keyword = words.next().unwrap_or_default();
                family = words.next().unwrap_or_default();
                families.entry(family).or_default().0.entry(keyword).or_insert(line);
            } else if let Some((name, rest)) = line.find(['{', ' ']).map(|at| line.split_at(at)) {
                let series = &mut families.entry(family).or_default().1;
                let _ = match rest.strip_prefix('{') {
                    Some(labels) if labels.starts_with('}') => writeln!(series, "{name}{{{added}{labels}"),
                    Some(labels) => writeln!(series, "{name}{{{added},{labels}"),
                    None => writeln!(series, "{name}{{{added}}}{rest}"),
                };
            }
        }
    }
    let mut up = Gauges::new("supervisor");
    let answered = pages.iter().map(|(daemon, page)| ([node, daemon], u8::from(page.is_some())));
    up.family("daemon_up", "1 if the daemon's metrics could be read", ["node", "daemon"], answered);
    let mut text = up.finish();
    for (descriptions, series) in families.into_values() {
        text.extend(descriptions.into_values().flat_map(|line| [line, "\n"]));
        text += &series;
    }
    text
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn a_metric_is_described_once_and_its_series_stay_together() {
        let first = "# HELP a A\n# TYPE a counter\na_total{v=\"{ \"} 1\n# HELP b B\n# TYPE b gauge\nb 2\n";
        let second = "# HELP a Another build\n# TYPE a counter\na_total{} 3\n";
        let pages = [("x", Some(first)), ("y", Some(second)), ("z", None)];
        let merged = merge("n", &pages.map(|(name, page)| (name.to_owned(), page.map(str::to_owned))));
        let expected = r#"cairn_daemon_up{role="supervisor",node="n",daemon="y"} 1
cairn_daemon_up{role="supervisor",node="n",daemon="z"} 0
# HELP a A
# TYPE a counter
a_total{node="n",daemon="x",v="{ "} 1
a_total{node="n",daemon="y"} 3
# HELP b B
# TYPE b gauge
b{node="n",daemon="x"} 2
"#;
        assert!(merged.ends_with(expected), "{merged}");
    }

    #[tokio::test]
    async fn a_daemon_that_hangs_or_is_gone_is_down() {
        let dir = tempfile::tempdir().unwrap();
        let daemons = ["hung", "gone"].map(|name| (name.to_owned(), dir.path().join(name)));
        let _never_accepts = UnixListener::bind(&daemons[0].1).unwrap();
        let merged = merge_daemons("n", daemons.to_vec(), Duration::from_millis(20)).await;
        assert_eq!(merged.matches("\"} 0\n").count(), 2, "{merged}");
    }
}
