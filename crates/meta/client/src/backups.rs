//! The `Backups` service, which needs cluster version 7. Check that first with [`MetaClient::require_feature`].

use std::time::Duration;

use cairn_proto::meta;
use cairn_proto::meta::backups_client::BackupsClient;
use cairn_proto::meta::change_backups_request::Change;
use tonic::transport::Channel;

use crate::calls::{ATTACH_ATTEMPT, ATTACH_TIMEOUT, ATTEMPT, TIMEOUT};
use crate::{MetaClient, MetaError};

/// Above the state with every job, policy and restore at its limit.
const MAX_REPLY_BYTES: usize = 64 << 20;

fn stub(channel: Channel) -> BackupsClient<Channel> {
    BackupsClient::new(channel).max_decoding_message_size(MAX_REPLY_BYTES)
}

impl MetaClient {
    /// The backup targets, policies, jobs and restores.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn backup_state(&self) -> Result<meta::BackupState, MetaError> {
        self.backup_state_after(0, Duration::ZERO).await
    }

    /// The same, once its serial is another than `serial`, or after `wait`, which is at most 5 s.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn backup_state_after(&self, serial: u64, wait: Duration) -> Result<meta::BackupState, MetaError> {
        let request = meta::GetBackupStateRequest { after_serial: serial, wait_ms: wait.as_millis() as u32 };
        let call = |channel, request| async move { stub(channel).get_backup_state(request).await };
        self.call_upgraded(TIMEOUT + wait, ATTEMPT + wait, request, call).await
    }

    /// One backup of the catalog.
    ///
    /// # Errors
    /// [`MetaError`]; `NotFound` when there is none.
    pub async fn get_backup(&self, id: &str) -> Result<meta::BackupInfo, MetaError> {
        let call = |channel, request| async move { stub(channel).get_backup(request).await };
        self.call_upgraded(TIMEOUT, ATTEMPT, meta::GetBackupRequest { id: id.to_owned() }, call).await
    }

    /// All pages of the catalog that the request selects.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn all_backups(&self, mut request: meta::ListBackupsRequest) -> Result<Vec<meta::BackupInfo>, MetaError> {
        let mut all = Vec::new();
        loop {
            let call = |channel, request| async move { stub(channel).list_backups(request).await };
            let page: meta::ListBackupsReply = self.call_upgraded(TIMEOUT, ATTEMPT, request.clone(), call).await?;
            all.extend(page.backups);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(all);
            }
        }
    }

    /// Changes a target, a policy, a job or the catalog.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn change_backups(&self, change: Change) -> Result<meta::ChangeBackupsReply, MetaError> {
        let request = meta::ChangeBackupsRequest { mutation: None, change: Some(change) };
        let call = |channel, request| async move { stub(channel).change_backups(request).await };
        self.mutate(TIMEOUT, ATTEMPT, request, call).await
    }

    /// Queues a job for the worker of its target, and returns it. A job with this id is returned, and repeated if it failed.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn submit_backup_job(&self, job: meta::BackupJob) -> Result<meta::BackupJob, MetaError> {
        Ok(self.change_backups(Change::SubmitJob(job)).await?.job.unwrap_or_default())
    }

    /// Like [`Self::attach`], for a client that reads the absent blocks of a volume from its `backup_source`.
    ///
    /// # Errors
    /// [`MetaError`].
    pub async fn attach_restoring(&self, request: meta::AttachRequest) -> Result<meta::AttachReply, MetaError> {
        let call = |channel, request| async move { stub(channel).attach_restoring(request).await };
        self.mutate(ATTACH_TIMEOUT, ATTACH_ATTEMPT, request, call).await
    }
}
