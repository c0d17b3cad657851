//! Finds the schedule that a name refers to.
//!
//! A schedule's id is derived from its name. If a worker creates a schedule for a conversation, the
//! name is unique within that conversation, so one chat's reminder never replaces another's. Any
//! other name is unique within the schedule's owner, which is an agent or one of its end users.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::ScheduleId;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::schedules::schedule::{Schedule, schedule_id, schedule_id_in_conversation};
use muster_store::if_found;

use super::Schedules;

impl Schedules {
    /// Returns the id under which a declaration is stored, and the schedule that it replaces.
    pub(super) async fn place_declaration(
        &self,
        owner: &ConversationOwner,
        conversation: Option<&str>,
        name: &str,
        is_from_worker: bool,
    ) -> Result<(ScheduleId, Option<Schedule>), Refusal> {
        let owners_id = schedule_id(owner, name)?;
        let owners_schedule = if_found(self.get(owners_id).await)?;
        let stored_conversation = owners_schedule
            .as_ref()
            .and_then(|stored| stored.definition.conversation.as_deref());
        if stored_conversation == conversation {
            return Ok((owners_id, owners_schedule));
        }

        if let Some(conversation) = conversation {
            let id = schedule_id_in_conversation(owner, conversation, name)?;
            let stored = if_found(self.get(id).await)?;
            if is_from_worker || stored.is_some() {
                return Ok((id, stored));
            }
        }

        let has_runs_left = owners_schedule
            .as_ref()
            .is_some_and(|stored| stored.next_time.is_some());
        if has_runs_left && stored_conversation.is_some() {
            let message = "is in use for a schedule of another conversation, whose remaining runs would be \
                lost. Choose another name, or delete that schedule first";
            return Err(Refusal::field(ErrorCode::AlreadyExists, "name", message));
        }
        Ok((owners_id, owners_schedule))
    }

    /// Finds one of the owner's schedules by its name or id.
    pub async fn resolve(
        &self,
        owner: &ConversationOwner,
        name: &str,
    ) -> Result<ScheduleId, Refusal> {
        let owners_id = schedule_id(owner, name)?;
        let owners_schedule = if_found(self.get(owners_id).await)?;
        if owners_schedule.is_some_and(|stored| stored.definition.conversation.is_none()) {
            return Ok(owners_id);
        }

        let named_ids = self
            .store()
            .schedules_named(owner.clone(), name.to_owned())
            .await?;
        match named_ids.as_slice() {
            [] => self.resolve_id(owner, name).await,
            [id] => Ok(*id),
            _ => {
                let message = "matches schedules in several conversations. List the schedules, and pass \
                    the `id` of one in place of the name";
                Err(Refusal::field(ErrorCode::InvalidPayload, "name", message))
            }
        }
    }

    /// Finds a schedule for a task in this conversation. Only an id can select the schedule of
    /// another conversation.
    pub(super) async fn resolve_in_conversation(
        &self,
        owner: &ConversationOwner,
        conversation: &str,
        name: &str,
    ) -> Result<ScheduleId, Refusal> {
        let id = schedule_id_in_conversation(owner, conversation, name)?;
        if if_found(self.get(id).await)?.is_some() {
            return Ok(id);
        }

        if let Some(stored) = if_found(self.get(schedule_id(owner, name)?).await)? {
            let stored_conversation = stored.definition.conversation.as_deref();
            if stored_conversation.is_none_or(|other| other == conversation) {
                return Ok(stored.id);
            }
        }
        self.resolve_id(owner, name).await
    }

    async fn resolve_id(
        &self,
        owner: &ConversationOwner,
        text: &str,
    ) -> Result<ScheduleId, Refusal> {
        if let Ok(id) = text.parse::<ScheduleId>()
            && let Some(stored) = if_found(self.get(id).await)?
            && stored.owner == *owner
        {
            return Ok(id);
        }
        Err(ErrorCode::NotFound.into())
    }
}
