//! Requests about properties ([`wire::property`]). The master checks a value, so that the state need not: what is
//! accepted may differ between releases.

use crate::master::servers::Servers;
use crate::state::{Refusal, State, queries};
use wire::Status;
use wire::mds_api::{FileKind, MdsReply};
use wire::property::{self, PropertyRequest};

const MAX_CHANGE_BYTES: usize = 64;

/// Refuses a wrong change, and brings its value into the stored form.
pub fn check(request: &mut PropertyRequest, servers: Servers<'_>) -> Result<(), Refusal> {
    let state = servers.state;
    let PropertyRequest::Set { file, name, value, .. } = request else { return Ok(()) };
    let refusal = |status, detail| Refusal { status, detail };
    let unknown = || refusal(Status::InvalidArgument, format!("the attribute '{name}' is unknown"));
    // Servers of release 0.9 would record it in the audit log, and so come to another state.
    if name == health::UNCONFIRMED_REPLICAS && state.level().has(wire::Feature::RedundancyWarning) {
        // `health` prints the value.
        let is_plain = |text: &String| text.len() <= MAX_CHANGE_BYTES && !text.contains(char::is_control);
        return if value.as_ref().is_none_or(is_plain) { Ok(()) } else { Err(unknown()) };
    }
    let known = property::known(name).ok_or_else(unknown)?;
    if known.directories_only && state.attr(*file)?.kind != FileKind::Directory {
        return Err(refusal(Status::NotDirectory, format!("only a directory can have {name}")));
    }
    if let Some(typed) = value {
        *value = known.stored(typed).map_err(|why| refusal(Status::InvalidArgument, why))?;
    }
    let has_two_sites = state.cluster().two_sites().is_some_and(|sites| sites.has_witness());
    match value {
        Some(value) if name == property::ENCODING && value != property::NONE && has_two_sites => {
            let detail = format!(
                "encoding={value} would not survive the loss of one of the two sites. Use replicas, which cost four times \
                 the data (replicas=4:2), or twice with two hosts (2:1). A cluster that need not survive it can do without \
                 its witness: 'pstorage host set-witness --clear'"
            );
            Err(refusal(Status::InvalidArgument, detail))
        }
        Some(value) if name == property::ENCODING => {
            crate::master::chunks::coding::check_encoding(*file, value, servers)
        }
        Some(value) if name == property::TRASH && value == property::AUTO => {
            let allowed = state.level().require(wire::Feature::AutomaticTrash);
            allowed.map_err(|why| refusal(Status::NotSupported, format!("{name}: {why}")))
        }
        Some(_) if known.level > state.level() => {
            Err(refusal(Status::NotSupported, wire::level::needs_level(name, known.level, state.level())))
        }
        _ => Ok(()),
    }
}

/// Whether the check needs to know which chunk servers are up.
pub fn sets_encoding(request: &PropertyRequest) -> bool {
    matches!(request, PropertyRequest::Set { name, .. } if name == property::ENCODING)
}

/// The answer to a request that changes nothing.
pub fn answer(request: &PropertyRequest, state: &State) -> MdsReply {
    let (PropertyRequest::Get { file } | PropertyRequest::Set { file, .. }) = request;
    queries::properties_of(state, *file).map_or_else(MdsReply::from, MdsReply::Properties)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::master::servers::registry::CsRegistry;
    use crate::state::{Command, Internal};
    use shards::Timestamp;
    use wire::FeatureLevel;

    #[test]
    fn the_automatic_trash_is_refused_at_a_level_where_it_would_mean_off() {
        for (level, refusal) in [(FeatureLevel::L9, Some(Status::NotSupported)), (FeatureLevel::L10, None)] {
            let (mut state, now) = (State::new(), Timestamp(0));
            state.apply(1, &Command::internal(1, Internal::RaiseLevel { level: level.0, id: [2; 16] }));
            let registry = CsRegistry::new(now);
            let servers =
                Servers { state: &state, registry: &registry, now, offline_after: Default::default() };
            let (name, value) = (property::TRASH.into(), Some(property::AUTO.into()));
            let mut request = PropertyRequest::Set { file: wire::ROOT, name, value, recursive: false };
            assert_eq!(check(&mut request, servers).err().map(|why| why.status), refusal);
        }
    }
}
