//! The default limits, and the rules for limits that are derived from others.

use super::Limits;
use super::rate_limiter::Rate;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const DAY_MS: u64 = 86_400_000;
/// The extra size that a request or message needs for the fields around a JSON document.
const ENVELOPE_BYTES: usize = MIB;
/// Events about a task include the task's input only up to this size. See
/// [`crate::tasks::record::Task::input_omitted`].
pub const REPEATED_INPUT_BYTES_MAX: usize = 2 * MIB;

impl Default for Limits {
    #[allow(clippy::too_many_lines, reason = "one line for each limit")]
    fn default() -> Self {
        Self {
            connections_max: 100_000,
            connects_per_ip: Rate::per_second(100, 1_000),
            ip_limit_exempt: vec!["127.0.0.1/32".into(), "::1/128".into()],
            handshake_timeout_ms: 10_000,
            http_head_bytes_max: 32 * KIB,
            http_headers_max: 64,
            http_idle_timeout_ms: 75_000,
            http2_requests_max: 100,
            http_body_bytes_max: 9 * MIB,
            http_large_bodies_max: 256,
            large_bytes_max: 256 * MIB,
            http_requests_in_flight_max: 4_096,
            requests_per_credential: Rate::per_second(100, 6_000),
            owned_requests_per_credential: Rate::per_second(2_000, 12_000),
            registrations_per_ip: Rate::per_minute(60),
            auth_failures_per_ip: Rate::per_minute(10),
            auth_lockout_ms: 300_000,
            sockets_per_credential_max: 25_000,
            streams_per_credential_max: 1_000,
            owned_streams_per_credential_max: 10_000,
            mcp_session_idle_ms: 3_600_000,

            longpoll_window_ms: 10_000,
            agent_return_ms: 5_000,
            provider_absent_ms: 600_000,
            longpoll_sessions_max: 50_000,
            longpoll_body_bytes_max: 10 * MIB,
            longpoll_bodies_bytes_max: 256 * MIB,
            longpoll_answer_bytes_max: 256 * KIB,

            message_bytes_max: 9 * MIB,
            message_fragments_max: 4_096,
            json_depth_max: 64,
            topics_per_socket_max: 100,
            topic_bytes_max: 255,
            event_bytes_max: 255,
            ref_bytes_max: 255,
            messages_per_socket: Rate::per_second(5_000, 10_000),
            owned_messages_per_socket: Rate::per_second(100_000, 200_000),
            requests_in_flight_per_socket_max: 256,
            outbound_queue_bytes_max: MIB,
            reader_lag_bytes_max: 128 * KIB,
            socket_idle_timeout_ms: 90_000,
            reader_stall_timeout_ms: 30_000,
            joins_per_agent: Rate::per_minute(30),
            payment_events_per_agent: Rate::per_second(500, 1_000),

            chunk_content_bytes_max: 64 * KIB,
            chunk_metadata_bytes_max: 4 * KIB,
            idempotency_key_bytes_max: 128,
            idempotency_answer_bytes_max: 256 * KIB,
            chunks_per_stream: Rate::per_second(200, 400),
            chunks_per_agent: Rate::per_second(2_000, 4_000),
            owned_chunks_per_stream: Rate::per_second(2_000, 4_000),
            owned_chunks_per_agent: Rate::per_second(100_000, 200_000),
            stream_buffer_chunks_max: 10_000,
            stream_buffer_bytes_max: 4 * MIB,
            stream_memory_bytes_max: 512 * MIB,
            stream_read_bytes_max: 256 * KIB,
            streams_live_max: 100_000,
            payment_channels_live_max: 100_000,
            payment_channel_accept_ms: 3_600_000,
            payment_proposal_ms: 300_000,
            payment_close_notice_ms: DAY_MS,
            dispute_evidence_bytes_max: 16 * KIB,

            capabilities_max: 100,
            metric_capabilities_max: 200,
            capability_chars_max: 64,
            name_chars_max: 128,
            did_bytes_max: 256,
            agent_metadata_bytes_max: 4 * KIB,
            input_schema_bytes_max: 256 * KIB,
            discover_results_max: 100,
            credentials_per_owner_max: 100,
            stream_tickets_per_owner_max: 10_000,
            blocks_per_agent_max: 1_000,
            audience_agents_max: 1_000,
            agents_per_user_max: 10_000,
            apps_per_user_max: 1_000,

            task_document_bytes_max: 8 * MIB,
            task_error_bytes_max: 16 * KIB,
            task_channel_chunk_bytes_max: 256 * KIB,
            task_channel_stream_bytes_max: 64 * MIB,
            task_channel_chunks_max: 100_000,
            task_channel_queue_bytes_max: 32 * MIB,
            task_checkpoint_bytes_max: 8 * MIB,
            step_result_bytes_max: 8 * MIB,
            steps_per_task_max: 100_000,
            step_bytes_per_task_max: 1_024 * MIB,
            log_lines_per_task_max: 1_000,
            progress_message_chars_max: 1_000,
            note_chars_max: 5_000,
            notes_per_task_max: 1_000,
            task_event_bytes_max: MIB,
            events_per_task_max: 1_000,
            callbacks_per_task_max: 1_000,
            file_bytes_max: 100 * MIB as u64,
            files_per_task_max: 1_000,
            file_unattached_ms: 86_400_000,
            task_metadata_bytes_max: 4 * KIB,
            questions_per_wait_max: 32,
            waits_per_task_max: 100,
            open_questions_bytes_max: MIB,
            open_children_max: 1_000,
            task_depth_max: 16,
            open_turns_max: 16,
            turns_per_conversation_max: 10_000,
            conversations_per_end_user_max: 10_000,
            conversations_per_agent_max: 1_000_000,
            schedules_per_end_user_max: 1_000,
            schedules_per_agent_max: 1_000_000,
            schedule_task_bytes_max: 64 * KIB,
            turn_output_bytes_max: 32 * MIB,
            turn_state_bytes_max: 32 * MIB,
            history_page_bytes_max: 4 * MIB,
            negotiation_terms_bytes_max: 16 * KIB,
            negotiation_reason_chars_max: 500,
            negotiations_open_per_agent_max: 1_000,
            payment_channels_per_agent_max: 10_000,
            sessions_live_max: 100_000,
            team_members_max: 100,
            teams_per_agent_max: 1_000,
            team_open_votes_max: 20,
            team_entry_bytes_max: 64 * KIB,
            team_entries_max: 100_000,
            team_entries_bytes_max: 256 * MIB,
            team_actions_per_agent: Rate::per_second(50, 200),
            page_items_default: 20,
            page_items_max: 100,

            message_payload_bytes_max: 256 * KIB,
            message_type_chars_max: 64,
            message_reason_chars_max: 1_000,
            message_batch_max: 500,
            messages_per_agent: Rate::per_second(5_000, 10_000),
            mailbox_messages_max: 100_000,
            mailbox_bytes_max: 256 * MIB,
            mailbox_sender_percent: 10,
            mailbox_window_max: 100,
            message_retry_ms: 1_000,
            message_retention_ms: 7 * DAY_MS,
            message_ids_kept_ms: 30 * DAY_MS,
            message_addresses_max: 65_536,
            message_queue_max: 8_192,
            analytics_entries_max: 100_000,
            webhooks_per_owner_max: 20,

            presence_entries_per_peer_max: 1_000_000,
            presence_bytes_per_peer_max: 512 * MIB,
            presence_history_bytes_max: 8 * MIB,
            presence_piece_bytes_max: 64 * KIB,
            presence_answer_pieces_max: 8,
            presence_inbox_bytes_max: 32 * MIB,
            presence_tells_bytes_max: MIB,

            store_queue_writes_max: 4_096,
            store_batch_rows_max: 1_000,
            store_journal_bytes_max: 32 * MIB,
            stored_bytes_per_owner_max: 0,
            stored_bytes_ownerless_max: 10 << 30,
            store_connections_max: 20,
            store_statement_timeout_ms: 5_000,
            store_call_timeout_ms: 10_000,

            hosted_classes_per_owner_max: 1_000,
            hosted_instances_per_class_max: 1_000_000,
            hosted_names_per_ip: Rate::per_second(1, 60),
            hosted_connections_max: 32_768,
            hosted_message_bytes_max: 16 * MIB,
            hosted_database_bytes_max: 128 * MIB,
            hosted_tunnels_per_host_max: 65_536,
            hosted_timers_max: 10_000,
            hosted_events_per_instance_max: 100,
            hosted_events_per_host_max: 1_000,
            hosted_queue_events_max: 1_000,
            hosted_queue_bytes_max: 4 * MIB,
            hosted_unstored_bytes_max: 192 * MIB,
            hosted_calls_max: 1_000,
            hosted_call_wait_ms: 25_000,
            hosted_request_wait_ms: 10_000,

            cluster_peers_max: 256,
            cluster_handshakes_max: 64,
            cluster_outbox_bytes_max: 64 * MIB,
            cluster_window_bytes_max: 512 * KIB,
            cluster_message_bytes_max: 33 * MIB,
            cluster_redis_queue_bytes_max: 64 * MIB,
        }
    }
}

impl Limits {
    /// Returns the maximum number of open questions of a task, including those of its descendants.
    #[must_use]
    pub const fn questions_per_task_max(&self) -> usize {
        self.waits_per_task_max
            .saturating_mul(self.questions_per_wait_max)
    }

    /// Adjusts the limits that depend on other limits. A limit is adjusted only if it still has its
    /// default value.
    ///
    /// For example, raising the size limit of a document also raises the size limits of the
    /// requests that carry it. Changing a rate for agents without an owner also changes the rate
    /// for agents with an owner.
    pub fn derive_dependent_limits(&mut self) {
        let defaults = Self::default();

        macro_rules! set_if_default {
    ($($field:ident = $value:expr;)*) => {$(
        if self.$field == defaults.$field {
            self.$field = $value;
        }
    )*};
}

        macro_rules! inherit {
    ($($owned:ident = $field:ident;)*) => {$(
        if self.$field != defaults.$field {
            set_if_default! { $owned = self.$field; }
        }
    )*};
}

        // `muster config` prints these limits, and TOML has no larger integer.
        macro_rules! derive_size {
    ($($field:ident = $value:expr;)*) => {$(
        set_if_default! { $field = $value.min(isize::MAX.unsigned_abs()); }
    )*};
}

        inherit! {
            owned_requests_per_credential = requests_per_credential;
            owned_streams_per_credential_max = streams_per_credential_max;
            owned_messages_per_socket = messages_per_socket;
            owned_chunks_per_stream = chunks_per_stream;
            owned_chunks_per_agent = chunks_per_agent;
        }

        let documents = [
            self.task_document_bytes_max,
            self.task_checkpoint_bytes_max,
            self.step_result_bytes_max,
            self.task_event_bytes_max,
            self.task_error_bytes_max,
            self.message_payload_bytes_max,
            self.team_entry_bytes_max,
            self.negotiation_terms_bytes_max,
            self.dispute_evidence_bytes_max,
            self.agent_metadata_bytes_max,
            self.chunk_content_bytes_max
                .saturating_add(self.chunk_metadata_bytes_max),
            self.task_channel_chunk_bytes_max.saturating_mul(4) / 3,
        ];

        let request_bytes = documents
            .into_iter()
            .fold(defaults.task_document_bytes_max, usize::max)
            .saturating_add(ENVELOPE_BYTES);
        let event_bytes = request_bytes.saturating_add(REPEATED_INPUT_BYTES_MAX + ENVELOPE_BYTES);
        let hosted_frame_bytes = self
            .hosted_message_bytes_max
            .saturating_mul(2)
            .saturating_add(ENVELOPE_BYTES);

        // A queue normally has room for four messages of the largest size. If the largest message
        // is a hosted agent's frame, less room is enough, because hosted agents wait until the
        // queue has capacity.
        let queue_bytes_for = |message_bytes: usize| {
            if message_bytes == hosted_frame_bytes {
                event_bytes
                    .saturating_mul(4)
                    .max(message_bytes.saturating_add(message_bytes / 2))
            } else {
                message_bytes.saturating_mul(4)
            }
        };

        // If the operator has set the size of a queue, the largest message must still fit in it.
        let queues = [
            (
                self.cluster_outbox_bytes_max,
                defaults.cluster_outbox_bytes_max,
            ),
            (
                self.cluster_redis_queue_bytes_max,
                defaults.cluster_redis_queue_bytes_max,
            ),
        ];
        let queue_capacity = queues
            .into_iter()
            .filter(|(configured, default)| configured != default)
            .map(|(configured, _)| {
                configured
                    .saturating_sub(self.cluster_window_bytes_max)
                    .max(MIB)
            })
            .min();

        derive_size! {
            hosted_unstored_bytes_max = self.hosted_database_bytes_max.saturating_add(self.hosted_message_bytes_max.saturating_mul(4).max(64 * MIB));
            http_body_bytes_max = request_bytes;
            message_bytes_max = request_bytes;
            message_fragments_max = defaults.message_fragments_max.max(self.message_bytes_max / (4 * KIB));
            longpoll_body_bytes_max = defaults.longpoll_body_bytes_max.max(self.message_bytes_max.saturating_add(MIB));
            cluster_message_bytes_max = event_bytes.max(hosted_frame_bytes).min(queue_capacity.unwrap_or(usize::MAX));
            cluster_outbox_bytes_max = defaults.cluster_outbox_bytes_max.max(queue_bytes_for(self.cluster_message_bytes_max));
            cluster_redis_queue_bytes_max = defaults.cluster_redis_queue_bytes_max.max(queue_bytes_for(self.cluster_message_bytes_max));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_beats_once_a_minute_stays_connected() {
        let late_ms = 15_000;
        assert!(Limits::default().socket_idle_timeout_ms >= 60_000 + late_ms);
    }

    fn followed(change: impl FnOnce(&mut Limits)) -> Limits {
        let mut limits = Limits::default();
        change(&mut limits);
        limits.derive_dependent_limits();
        limits
    }

    #[test]
    fn defaults_follow_what_was_changed_and_what_was_set_stays() {
        assert_eq!(followed(|_| ()), Limits::default());
        let large = followed(|limits| {
            (limits.task_document_bytes_max, limits.message_bytes_max) = (32 * MIB, MIB)
        });
        assert_eq!(
            [large.http_body_bytes_max, large.message_bytes_max],
            [33 * MIB, MIB]
        );

        assert!(
            large.cluster_message_bytes_max > 34 * MIB && large.cluster_outbox_bytes_max > 68 * MIB
        );
        let narrow = followed(|limits| limits.cluster_outbox_bytes_max = 5 * MIB);
        assert_eq!(
            narrow.cluster_message_bytes_max + narrow.cluster_window_bytes_max,
            5 * MIB
        );

        let slow = Rate::per_second(5, 5);
        assert_eq!(
            followed(|limits| limits.chunks_per_stream = slow).owned_chunks_per_stream,
            slow
        );
    }
}
