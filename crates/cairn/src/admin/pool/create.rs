//! `cairn pool create`, with flags for scripts that run it repeatedly or before the OSDs exist.

use std::time::Duration;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::map::FailureDomain;
use clap::Args;
use tonic::Code as Grpc;

use super::pool_json;
use crate::failure::{Code, Failure, Outcome};
use crate::output::Format;

/// Interval between attempts with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `cairn pool create`.
#[derive(Args)]
pub(crate) struct Create {
    /// Pool name.
    name: String,
    /// Number of copies of each object.
    #[arg(long, value_name = "COPIES", default_value_t = 3)]
    size: u32,
    /// Minimum number of in-sync copies for I/O; by default one less than --size.
    #[arg(long, value_name = "COPIES")]
    min_size: Option<u32>,
    /// Level across which copies are spread: osd, host, rack or zone.
    #[arg(long, default_value = "host")]
    failure_domain: FailureDomain,
    /// Use only OSDs of this device class.
    #[arg(long)]
    device_class: Option<String>,
    /// Number of placement groups, a power of two; 0 derives it from the number of OSDs.
    #[arg(long, default_value_t = 0)]
    pg_count: u32,
    /// Number of OSDs that the pool will grow to. The number of placement groups is chosen for it, which avoids later splits.
    #[arg(long, default_value_t = 0)]
    expect_osds: u32,
    /// Create the pool even if not all copies can be placed yet.
    #[arg(long)]
    allow_degraded: bool,
    /// If a pool with this name exists, succeed without changing it.
    #[arg(long)]
    if_not_exists: bool,
    /// Wait until the cluster answers and has enough OSDs.
    #[arg(long)]
    wait: bool,
    /// With --wait: stop waiting after this long, such as 90s or 1h30m (exit code 6).
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = crate::duration::timeout)]
    timeout: Option<u64>,
}

/// Creates the pool and prints the result.
pub(super) async fn run(options: Create, client: &MetaClient, format: Format) -> Outcome {
    if options.pg_count != 0 && options.expect_osds != 0 {
        eprintln!("warning: --expect-osds has no effect, because --pg-count gives the number of placement groups");
    }
    let made = match options.timeout {
        None => attempt(&options, client).await?,
        Some(seconds) => {
            tokio::time::timeout(Duration::from_secs(seconds), attempt(&options, client)).await.map_err(|_| {
                Failure::new(Code::Unfinished, format!("the pool could not be created within {seconds} s"))
            })??
        }
    };
    match (made, format) {
        (Some(pool), Format::Json | Format::Yaml) => format.print(&pool_json(&pool)),
        (Some(pool), Format::Table | Format::Wide) => println!(
            "pool {} created: {} copies on different {}s, {} placement groups",
            pool.name, pool.size, pool.failure_domain, pool.pg_count
        ),
        (None, Format::Json | Format::Yaml) => format.print(&serde_json::Value::Null),
        (None, Format::Table | Format::Wide) => println!("pool {} exists already, and was not changed", options.name),
    }
    Ok(())
}

/// Returns the new pool, or `None` if it existed.
async fn attempt(options: &Create, client: &MetaClient) -> Result<Option<meta::Pool>, Failure> {
    let mut said = String::new();
    loop {
        let error = match client.create_pool(options.request()).await {
            Ok(reply) => return Ok(Some(reply.pool.unwrap_or_default())),
            Err(error) => error,
        };
        if options.if_not_exists && error.code() == Grpc::AlreadyExists {
            return Ok(None);
        }
        if !options.wait || !is_transient(&error) {
            return Err(error.into());
        }
        let words = error.to_string();
        if words != said {
            eprintln!("waiting: {words}");
            said = words;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the error can clear once more members or OSDs have started.
fn is_transient(error: &MetaError) -> bool {
    match error {
        MetaError::Unreachable { .. } => true,
        MetaError::Refused { reason, .. } => reason == "TOO_FEW_DOMAINS",
        _ => false,
    }
}

impl Create {
    fn request(&self) -> meta::CreatePoolRequest {
        let pool = meta::Pool {
            name: self.name.clone(),
            size: self.size,
            min_size: self.min_size.unwrap_or(if self.size > 1 { self.size - 1 } else { 1 }),
            failure_domain: self.failure_domain.as_str().into(),
            device_class: self.device_class.clone().unwrap_or_default(),
            pg_count: self.pg_count,
            ..Default::default()
        };
        meta::CreatePoolRequest {
            mutation: None,
            pool: Some(pool),
            allow_degraded: self.allow_degraded,
            expected_osds: self.expect_osds,
        }
    }
}
