//! The two sites of a cluster, and its witnesses.

use crate::mds_link::MdsLink;
use shards::output::one_line;
use shards::plural;
use wire::ask;
use wire::mds_api::{SiteStat, SitesStat};

/// `probes`: the master also begins to probe the link between the sites.
pub fn ask(link: &mut MdsLink, probes: bool) -> crate::Result<SitesStat> {
    link.ask(ask::GetSites { probes })
}

/// `None` if the cluster has neither two sites nor a witness, or does not answer.
pub fn stat(link: &mut MdsLink) -> Option<SitesStat> {
    ask(link, false).ok().filter(|stat| !stat.sites.is_empty() || stat.mds.iter().any(|mds| mds.witness))
}

/// For `stat` and `top`.
pub fn line(stat: &SitesStat) -> String {
    let of_site = |site: &SiteStat| {
        let mut words = format!("{} {}", site.room, <&str>::from(site.state));
        if stat.preferred.as_ref() == Some(&site.room) {
            words += ", preferred";
        }
        if let Some(missing @ 1..) = site.missing_chunks {
            words += &format!(", lacks {}", plural(missing, "chunk"));
        }
        words
    };
    let mut parts = Vec::from_iter(stat.sites.iter().map(of_site));
    if parts.is_empty() {
        parts.push("the chunk servers are not in two rooms".into());
    }
    parts.extend(stat.mds.iter().filter(|mds| mds.witness).map(|mds| format!("witness MDS#{}", mds.mds)));
    format!("Sites: {}", one_line(&parts.join("; ")))
}
