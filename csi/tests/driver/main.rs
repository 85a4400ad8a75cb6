//! Integration tests of the CSI driver.

mod controller;
mod node;
mod support;
