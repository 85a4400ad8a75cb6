//! `cairn pool create`, also for scripts that run it again, or before the OSDs are there.

use std::time::Duration;

use cairn_meta_client::{MetaClient, MetaError};
use cairn_proto::meta;
use cairn_types::map::FailureDomain;
use clap::Args;
use tonic::Code as Grpc;

use super::pool_json;
use crate::failure::{Code, Failure, Outcome};
use crate::output::{self, Format};

/// Between two attempts with `--wait`.
const LOOK: Duration = Duration::from_millis(500);

/// A new pool.
#[derive(Args)]
pub(crate) struct Create {
    /// Its name.
    name: String,
    /// Copies of each object.
    #[arg(long, default_value_t = 3)]
    size: u32,
    /// Copies without which it serves no I/O; by default one less than the size.
    #[arg(long)]
    min_size: Option<u32>,
    /// Where copies must differ: osd, host, rack or zone.
    #[arg(long, default_value = "host")]
    failure_domain: FailureDomain,
    /// Only OSDs of this class.
    #[arg(long)]
    device_class: Option<String>,
    /// Placement groups, a power of two; by default by the number of OSDs.
    #[arg(long, default_value_t = 0)]
    pg_count: u32,
    /// How many OSDs the pool will grow to: the number of its placement groups is chosen for them at once, so that none
    /// has to be split later.
    #[arg(long, default_value_t = 0)]
    expect_osds: u32,
    /// Make it although it cannot be placed in full today.
    #[arg(long)]
    allow_degraded: bool,
    /// Leave a pool of that name as it is, and call that done.
    #[arg(long)]
    if_not_exists: bool,
    /// Wait until the cluster answers and has the OSDs for it.
    #[arg(long)]
    wait: bool,
    /// With --wait: give up after so many seconds (exit code 6).
    #[arg(long, requires = "wait")]
    timeout: Option<u64>,
}

/// Makes it, and says so.
pub(super) async fn run(options: Create, client: &MetaClient, format: Format) -> Outcome {
    if options.pg_count != 0 && options.expect_osds != 0 {
        eprintln!("warning: --expect-osds has no effect, because --pg-count gives the number of placement groups");
    }
    let made = match options.timeout {
        None => attempt(&options, client).await?,
        Some(seconds) => tokio::time::timeout(Duration::from_secs(seconds), attempt(&options, client))
            .await
            .map_err(|_| Failure::new(Code::Unfinished, format!("the pool could not be made within {seconds} s")))??,
    };
    match (made, format) {
        (Some(pool), Format::Json) => output::json(&pool_json(&pool)),
        (Some(pool), Format::Table) => println!(
            "pool {} made: {} copies on different {}s, {} placement groups",
            pool.name, pool.size, pool.failure_domain, pool.pg_count
        ),
        (None, Format::Json) => output::json(&serde_json::Value::Null),
        (None, Format::Table) => println!("there is a pool {} already; it stays as it is", options.name),
    }
    Ok(())
}

/// The pool that was made; `None`: it was there.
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
        if !options.wait || !may_pass(&error) {
            return Err(error.into());
        }
        let words = error.to_string();
        if words != said {
            eprintln!("waiting: {words}");
            said = words;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Whether members or OSDs that are still to come would change the answer.
fn may_pass(error: &MetaError) -> bool {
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
