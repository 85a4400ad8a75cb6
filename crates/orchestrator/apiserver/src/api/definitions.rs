//! Serves custom resources. A kind is served before its CustomResourceDefinition is marked established, and after the
//! definition's deletion until its last object is gone.
//!
//! Each server does this independently, from the definitions alone. Servers that share a store converge on the same result.

use super::change::{Edit, Part};
use super::delete::Options;
use super::list::Selection;
use super::{Api, Served, discovery};
use crate::error::ApiError;
use crate::object::{finalizers, is_deleting, list, metadata, name, uid};
use crate::registry::{CLEANUP, Resource, Rows, Standing, definition_status, standings};
use serde_json::{Value, json};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio_util::task::TaskTracker;

const RETRY: Duration = Duration::from_millis(500);

impl Api {
    /// Every kind served now, as the table has it or as a definition describes it.
    pub(super) fn rows(&self) -> Vec<&'static Resource> {
        let defined = self.defined.read().unwrap_or_else(PoisonError::into_inner);
        self.served.iter().chain(defined.iter().flatten()).map(|served| served.resource).collect()
    }

    /// Follows the definitions. Does not end.
    pub(super) async fn follow_definitions(self: Arc<Self>, tasks: TaskTracker) {
        let definitions = self.definitions();
        definitions.cache.ready().await;
        let mut moved = definitions.cache.subscribe();
        let mut rows = Rows::default();
        loop {
            // Marked as seen before reading, so that nothing that comes in between is missed.
            moved.borrow_and_update();
            let (all, revision, _) = definitions.cache.snapshot("");
            let all: Vec<Value> = all.iter().map(|stored| stored.object()).collect();
            let standings = self.serve_defined(&all, &mut rows, &tasks);
            self.defined_at.send_replace(revision);
            let mut settled = true;
            for (definition, standing) in all.iter().zip(&standings) {
                match self.settle_definition(definition, standing, &mut rows).await {
                    Ok(done) => settled &= done,
                    Err(ApiError::NotFound { .. }) => {}
                    Err(error) => {
                        tracing::warn!(
                            definition = name(definition), %error,
                            "cannot reconcile a CustomResourceDefinition; retrying"
                        );
                        settled = false;
                    }
                }
            }
            tokio::select! {
                _ = moved.changed() => {}
                () = tokio::time::sleep(RETRY), if !settled => {}
            }
        }
    }

    /// Serves what the definitions describe, and nothing else that is not of the table.
    fn serve_defined(&self, all: &[Value], rows: &mut Rows, tasks: &TaskTracker) -> Vec<Standing> {
        let answered: Vec<&str> = discovery::answered().collect();
        let mut standings = standings(all, &answered);
        let mut wanted: Vec<&'static Resource> = Vec::new();
        for (definition, standing) in all.iter().zip(&mut standings).filter(|(_, one)| **one == Standing::Served) {
            let versions = list(definition, "/spec/versions").iter().filter(|version| version["served"] == true);
            match versions.map(|version| rows.of(definition, version)).collect::<Option<Vec<_>>>() {
                Some(versions) => wanted.extend(versions),
                None => *standing = Standing::Full,
            }
        }
        let mut defined = self.defined.write().unwrap_or_else(PoisonError::into_inner);
        let before = defined.take().unwrap_or_default();
        let is_of = |served: &Served, row: &Resource| std::ptr::eq(served.resource, row);
        for gone in before.iter().filter(|served| !wanted.iter().any(|row| is_of(served, row))) {
            gone.over.cancel();
        }
        let served = wanted.into_iter().map(|row| match before.iter().find(|served| is_of(served, row)) {
            Some(served) => served.clone(),
            None => {
                let served = Arc::new(Served::new(row, self.shutdown.child_token()));
                self.follow(&served, tasks);
                served
            }
        });
        *defined = Some(served.collect());
        standings
    }

    /// Updates a definition's status, and removes its finalizer once its objects are gone. Returns whether it is settled.
    async fn settle_definition(
        &self,
        definition: &Value,
        standing: &Standing,
        rows: &mut Rows,
    ) -> Result<bool, ApiError> {
        let status = definition_status(definition, standing);
        if definition["status"] != status {
            self.change_definition(definition, |new| new["status"] = status.clone()).await?;
        }
        if !is_deleting(definition) || !finalizers(definition).iter().any(|one| one == CLEANUP) {
            return Ok(true);
        }
        let stored = list(definition, "/spec/versions").iter().find(|version| version["storage"] == true);
        let empty = match stored.filter(|_| !matches!(standing, Standing::Taken(_))) {
            None => true,
            Some(version) => match rows.of(definition, version) {
                Some(row) => self.delete_all(definition, row).await?,
                None => false,
            },
        };
        if empty {
            let others: Vec<&Value> = finalizers(definition).iter().filter(|one| *one != CLEANUP).collect();
            let others = json!(others);
            let release = |new: &mut Value| drop(metadata(new).insert("finalizers".to_owned(), others.clone()));
            self.change_definition(definition, release).await?;
        }
        Ok(empty)
    }

    /// Changes a definition, unless it is another one by now: then the cache will show it.
    async fn change_definition(&self, seen: &Value, change: impl Fn(&mut Value)) -> Result<(), ApiError> {
        let edit = Edit { key: name(seen).to_owned(), part: Part::Decided, manager: None, dry_run: false };
        let compute = |old: &Value| {
            let mut new = old.clone();
            if uid(old) == uid(seen) && old["spec"] == seen["spec"] {
                change(&mut new);
            }
            Ok(new)
        };
        self.change(self.definitions(), &edit, compute).await.map(drop)
    }

    /// Deletes every object of a kind. Returns whether all are gone; some may have finalizers.
    async fn delete_all(&self, definition: &Value, row: &'static Resource) -> Result<bool, ApiError> {
        let served = Served::new(row, self.shutdown.clone());
        let listed = self.newest(&served, &Selection::everything()).await?;
        // Another server may have finished with it, and these be the objects of a new definition of the same name.
        if uid(&self.load(self.definitions(), name(definition)).await?.object()) != uid(definition) {
            return Ok(true);
        }
        let mut empty = true;
        for stored in listed.items {
            let mut as_listed = Options::default();
            as_listed.pin(&stored.object());
            match self.remove(&served, stored.key.clone(), &as_listed).await {
                Ok((_, gone)) => empty &= gone,
                Err(ApiError::Conflict { .. }) => empty = false,
                Err(ApiError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(empty)
    }
}
