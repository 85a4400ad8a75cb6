//! Runs one pod: reads its spec (`spec`), observes the runtime (`observe`), plans steps (`plan`), computes its status
//! (`status`), and executes the steps (`worker`).

mod backoff;
mod container;
mod context;
mod dns;
mod env;
mod grpc;
mod handler;
mod image;
mod observe;
mod patch;
mod plan;
#[cfg(test)]
mod plan_tests;
mod probes;
mod sandbox;
mod spec;
mod start;
mod status;
mod steps;
mod termination_message;
mod unverified;
mod worker;

pub(crate) use context::{Context, Shared};
pub(crate) use dns::ClusterDns;
pub(crate) use env::{ConfigError, PodEnvironment, field, resource};
pub(crate) use image::Images;
pub(crate) use patch::merge_patch;
pub(crate) use sandbox::{NodeInfo, log_owner};
pub(crate) use spec::{EVICTED, PodKey, container, is_evicted};
pub(crate) use worker::{Desired, Worker};
