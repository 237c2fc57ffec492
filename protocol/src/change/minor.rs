//! The version of the protocol that each change of metadata needs.
//!
//! Invariant: the required version of a change stays fixed once the change is released.

use super::Change;
use crate::{definition::LostAccess, deletion::Deletion, growth, restore::RestoreStep};

impl Change {
    /// The minor version of the protocol that introduced this change. Older members cannot apply
    /// it, so it is proposed only after all members have announced this version.
    #[must_use]
    pub const fn minor(&self) -> u16 {
        match self {
            Self::Bootstrap { .. }
            | Self::AddNode { .. }
            | Self::UpdateNode { .. }
            | Self::CreateDatabase { .. }
            | Self::DropDatabase { .. }
            | Self::CreateGroups { .. }
            | Self::RegisterFields { .. }
            | Self::RemoveNode { .. }
            | Self::LeaveNode { .. }
            | Self::SetVoting { .. }
            | Self::SetZone { .. }
            | Self::CreatePolicy { .. }
            | Self::AlterPolicy { .. }
            | Self::DropPolicy { .. }
            | Self::SetDefaultPolicy { .. }
            | Self::PrecreateGroups { .. }
            | Self::ExpireGroups { .. }
            | Self::TruncateGroups { .. }
            | Self::ConsentGroups { .. }
            | Self::ReopenGroups { .. }
            | Self::DeleteGroup { .. }
            | Self::PruneTombstones { .. }
            | Self::Grant { .. }
            | Self::Revoke { .. }
            | Self::ForgetGrants { .. } => 0,
            Self::Replace { .. } | Self::Whole { .. } | Self::Leave { .. } => 1,
            Self::CreateToken { .. } | Self::RevokeToken { .. } | Self::Lose { .. } => 2,
            Self::GrantToken { .. }
            | Self::BeginMoves { .. }
            | Self::CountMoves { .. }
            | Self::CancelMoves { .. }
            | Self::Wish { .. }
            | Self::SetRoom { .. }
            | Self::EndGroup { .. }
            | Self::Delete { .. }
            | Self::Restore { .. } => 3,
            Self::SeparateSchemas { .. }
            | Self::RegisterPolicyFields { .. }
            | Self::ReportInventory { .. }
            | Self::RestoreSchema { .. }
            | Self::AllowAllNames
            | Self::Define { .. }
            | Self::RestoreDefinitions { .. }
            | Self::Run { .. } => 4,
            Self::StayNew => 6,
            Self::Checkpoint { .. } | Self::RestoreQueryStates { .. } => 5,
            Self::DefineAt { .. } | Self::RestoreQueryStatesAt { .. } => 6,
            Self::DeleteShared { .. } | Self::RestoreSharedDeletions { .. } => {
                Deletion::SHARED_MINOR
            }
            Self::Withdraw { .. } => LostAccess::MINOR,
            Self::AllowManyFields => 5,
            Self::Forget { .. } => 6,
            Self::AllowManyMeasurements => 6,
            Self::LetGroupsGrow { .. }
            | Self::CreateGrownGroups { .. }
            | Self::CreateGrowingDatabase { .. }
            | Self::CreateGrowingPolicy { .. } => growth::MINOR,
            Self::ExpireListedGroups { .. } => 11,
        }
    }

    /// Like [`Self::minor`], but also considers the content of the change. For example, a deletion
    /// whose condition tests the measurement's name needs protocol 1.4, because older members would
    /// misread that condition.
    #[must_use]
    pub fn required_minor(&self) -> u16 {
        match self {
            Self::Delete { request, .. } => request.minor(),
            Self::Restore { step: RestoreStep::Deletions { deletions, .. } } => {
                deletions.iter().map(Deletion::minor).fold(self.minor(), u16::max)
            }
            Self::RestoreDefinitions { definitions }
                if definitions.iter().any(|definition| definition.is_growth()) =>
            {
                growth::MINOR
            }
            _ => self.minor(),
        }
    }
}
