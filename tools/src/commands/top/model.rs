//! What `top` shows and how keys change it: no terminal, clock or cluster inside.

use crate::conf::Conf;
use crate::tables::{self, CsView, Grid};
use admin::operations::listing::Listing;
use admin::poll::PolledState;
use crossterm::event::KeyCode;
use std::collections::{BTreeMap, VecDeque};
use wire::mds_api::{ClusterStat, Event};

/// Events that are kept to be looked at.
const MOST_EVENTS: usize = 10_000;
/// Points of the curves of reads and writes.
const MOST_POINTS: usize = 600;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Pane {
    Mds,
    Cs,
    Clients,
    Files,
    Volumes,
    Chunks,
    Events,
}

impl Pane {
    pub fn title(self) -> &'static str {
        match self {
            Pane::Mds => "Metadata servers",
            Pane::Cs => "Chunk servers",
            Pane::Clients => "Clients",
            Pane::Files => "Busiest files",
            Pane::Volumes => "Volumes",
            Pane::Chunks => "Chunks",
            Pane::Events => "Events",
        }
    }
}

/// The order of a table: columns by name, as the columns of the chunk servers change with the view.
type Order = Vec<(&'static str, bool)>;

pub struct Model {
    pub conf: Conf,
    pub stat: Option<Box<ClusterStat>>,
    /// The codes of the conditions that keep the cluster from being healthy.
    pub conditions: String,
    pub coding: Option<wire::coding::CodingStat>,
    pub cost: Option<wire::coding::SpaceCost>,
    pub sites: Option<wire::mds_api::SitesStat>,
    pub trouble: Option<String>,
    events: VecDeque<Event>,
    files: Vec<wire::usage::BusyFile>,
    volumes: Listing,
    /// Why they could not be listed the last time.
    volumes_trouble: Option<String>,
    /// Bytes per second of all chunk servers, the newest last.
    pub reads: VecDeque<u64>,
    pub writes: VecDeque<u64>,
    /// The pane that fills the screen; `None`: all panes share it.
    pub only: Option<Pane>,
    /// The table that arrows and sorting are for.
    pub focus: Pane,
    pub cs_view: CsView,
    pub verbose: bool,
    /// Events below the other tables.
    pub messages: bool,
    pub help: bool,
    pub detail: bool,
    pub filter: String,
    pub typing: bool,
    orders: BTreeMap<Pane, Order>,
    selected: BTreeMap<Pane, usize>,
    pub over: bool,
}

impl Model {
    /// # Errors
    /// A sentence, when the configuration names columns that aren't there.
    pub fn new(conf: Conf) -> Result<Model, String> {
        let mut model = Model {
            stat: None,
            conditions: String::new(),
            coding: None,
            cost: None,
            sites: None,
            trouble: None,
            events: VecDeque::new(),
            files: Vec::new(),
            volumes: Listing::default(),
            volumes_trouble: None,
            reads: VecDeque::new(),
            writes: VecDeque::new(),
            only: None,
            focus: Pane::Cs,
            cs_view: CsView::default(),
            verbose: true,
            messages: true,
            help: false,
            detail: false,
            filter: String::new(),
            typing: false,
            orders: BTreeMap::from([(Pane::Volumes, vec![("IOPS", true)])]),
            selected: BTreeMap::new(),
            over: false,
            conf,
        };
        for (pane, wish) in [
            (Pane::Mds, model.conf.mds_sort.clone()),
            (Pane::Cs, model.conf.cs_sort.clone()),
            (Pane::Clients, model.conf.clnt_sort.clone()),
        ] {
            if let Some(wish) = wish {
                // All columns of `stat` are accepted, though each view shows only some of them.
                let grid = if pane == Pane::Cs { tables::cs_at_once(&[], true) } else { model.grid(pane) };
                let order = grid.order(&wish)?;
                model
                    .orders
                    .insert(pane, order.iter().map(|(at, inverse)| (grid.heads[*at], *inverse)).collect());
            }
        }
        Ok(model)
    }

    pub fn on_poll(&mut self, polled: PolledState) {
        self.events.extend(polled.events);
        let many = self.events.len().saturating_sub(MOST_EVENTS);
        self.events.drain(..many);
        match polled.stat {
            Ok(stat) => {
                let point = |points: &mut VecDeque<u64>, value: u64| {
                    points.push_back(value);
                    if points.len() > MOST_POINTS {
                        points.pop_front();
                    }
                };
                point(&mut self.reads, stat.cs.iter().map(|cs| cs.read_bytes_per_s).sum());
                point(&mut self.writes, stat.cs.iter().map(|cs| cs.write_bytes_per_s).sum());
                self.stat = Some(stat);
                self.sites = polled.sites;
                (self.files, self.coding) = (polled.files, polled.coding);
                self.cost = polled.cost;
                if !self.panes().contains(&self.focus) {
                    self.focus = Pane::Cs;
                }
                self.conditions = crate::commands::health::codes(&polled.health);
                self.trouble = None;
            }
            Err(why) => self.trouble = Some(why.to_string()),
        }
    }

    pub fn on_volumes(&mut self, listing: Result<Listing, String>) {
        match listing {
            Ok(listing) => (self.volumes, self.volumes_trouble) = (listing, None),
            Err(why) => self.volumes_trouble = Some(why),
        }
    }

    /// The totals, or why the table is not current.
    pub fn volumes_line(&self) -> String {
        match &self.volumes_trouble {
            Some(why) => format!("NOT CURRENT: {why}"),
            None => tables::volumes::totals_line(&self.volumes.totals),
        }
    }

    pub fn on_key(&mut self, key: KeyCode) {
        if self.typing {
            match key {
                KeyCode::Char(letter) => self.filter.push(letter),
                KeyCode::Backspace => drop(self.filter.pop()),
                KeyCode::Enter => self.typing = false,
                KeyCode::Esc => (self.typing, self.filter) = (false, String::new()),
                _ => {}
            }
            return;
        }
        if self.help {
            // Any key ends the help; only q ends all.
            self.help = false;
            self.over = key == KeyCode::Char('q');
            return;
        }
        match key {
            KeyCode::Char('q') => self.over = true,
            KeyCode::Char('a') => self.show(None, self.focus),
            KeyCode::Char('m') => self.show(Some(Pane::Mds), Pane::Mds),
            KeyCode::Char('c') => self.show(Some(Pane::Cs), Pane::Cs),
            KeyCode::Char('t') => self.show(Some(Pane::Clients), Pane::Clients),
            KeyCode::Char('f') => self.show(Some(Pane::Files), Pane::Files),
            KeyCode::Char('d') => self.show(Some(Pane::Volumes), Pane::Volumes),
            KeyCode::Char('x') => self.show(Some(Pane::Chunks), Pane::Chunks),
            KeyCode::Char('e') => self.show(Some(Pane::Events), Pane::Events),
            KeyCode::Char('i') => {
                self.cs_view = self.cs_view.next();
                self.focus = Pane::Cs;
                self.only = self.only.map(|_| Pane::Cs);
            }
            KeyCode::Char('v' | 'V') => self.verbose = !self.verbose,
            KeyCode::Char('g') => self.messages = !self.messages,
            KeyCode::Char('n') => self.conf.numeric_addrs = !self.conf.numeric_addrs,
            KeyCode::Char('h' | '?') => self.help = true,
            KeyCode::Char('s') => self.sort_by_next(),
            KeyCode::Char('r') => self.reverse(),
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Tab => {
                let shown = self.panes();
                let at = shown.iter().position(|pane| *pane == self.focus).map_or(0, |at| at + 1);
                self.focus = shown[at % shown.len()];
                self.detail = false;
            }
            KeyCode::Enter => self.detail = !self.detail,
            KeyCode::Esc if self.detail => self.detail = false,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Up => self.select(-1),
            KeyCode::Down => self.select(1),
            KeyCode::PageUp => self.select(-20),
            KeyCode::PageDown => self.select(20),
            KeyCode::Home => self.select(isize::MIN),
            KeyCode::End => self.select(isize::MAX),
            _ => {}
        }
    }

    /// The visible tables, from top to bottom.
    pub fn panes(&self) -> Vec<Pane> {
        let is_shown = |pane: &Pane| match pane {
            Pane::Files => !self.files.is_empty(),
            Pane::Volumes => self.volumes.totals.in_use > 0,
            Pane::Events => self.messages,
            _ => true,
        };
        let all = [Pane::Mds, Pane::Cs, Pane::Clients, Pane::Files, Pane::Volumes, Pane::Events];
        self.only.map_or_else(|| all.into_iter().filter(is_shown).collect(), |pane| vec![pane])
    }

    /// A table, filtered and sorted.
    pub fn table(&self, pane: Pane) -> Grid {
        let mut grid = self.grid(pane);
        if !self.filter.is_empty() && pane == self.focus {
            grid.filter(&self.filter);
        }
        if let Some(order) = self.orders.get(&pane) {
            let order: Vec<_> =
                order.iter().filter_map(|(name, inverse)| Some((grid.column(name)?, *inverse))).collect();
            grid.sort(&order);
        }
        grid
    }

    fn grid(&self, pane: Pane) -> Grid {
        let hosts = !self.conf.numeric_addrs;
        let stat = self.stat.as_deref();
        match pane {
            Pane::Mds => tables::mds(stat.map_or(&[], |s| &s.mds)),
            Pane::Cs => tables::cs(stat.map_or(&[], |s| &s.cs), self.cs_view, hosts),
            Pane::Clients => tables::clients(stat.map_or(&[], |s| &s.clients), hosts),
            Pane::Files => tables::busy_files(&self.files, hosts),
            Pane::Volumes => tables::volumes::grid(&self.volumes.volumes, hosts),
            Pane::Chunks => tables::chunks(&stat.map(|s| s.chunks).unwrap_or_default()),
            Pane::Events => tables::events(self.events.iter(), self.verbose),
        }
    }

    /// The selected row.
    pub fn selected(&self, pane: Pane, rows: usize) -> usize {
        self.selected.get(&pane).map_or(0, |at| (*at).min(rows.saturating_sub(1)))
    }

    pub fn sorted_by(&self, pane: Pane) -> Option<(&'static str, bool)> {
        self.orders.get(&pane).and_then(|order| order.first().copied())
    }

    /// Everything that is known of the selected row: names and values.
    pub fn facts(&self) -> Vec<(String, String)> {
        let grid = self.table(self.focus);
        let Some(row) = grid.rows.get(self.selected(self.focus, grid.rows.len())) else { return Vec::new() };
        let shown = || {
            let pairs = grid.heads.iter().zip(&row.cells);
            pairs.map(|(head, cell)| (head.to_lowercase(), cell.text.trim().to_string())).collect()
        };
        let Some(stat) = &self.stat else { return shown() };
        let value = match self.focus {
            Pane::Mds => stat.mds.iter().find(|m| m.mds.0 == row.id).map(serde_json::to_value),
            Pane::Cs => stat.cs.iter().find(|c| u64::from(c.cs.0) == row.id).map(serde_json::to_value),
            Pane::Clients => stat.clients.iter().find(|c| c.client.0 == row.id).map(serde_json::to_value),
            Pane::Volumes => self.volumes.volumes.get(row.id as usize).map(serde_json::to_value),
            Pane::Files | Pane::Chunks | Pane::Events => None,
        };
        match value {
            Some(Ok(serde_json::Value::Object(fields))) => {
                let text = |value: &serde_json::Value| match value {
                    serde_json::Value::String(text) => text.clone(),
                    other => other.to_string(),
                };
                fields.iter().map(|(name, value)| (name.clone(), text(value))).collect()
            }
            _ => shown(),
        }
    }

    fn show(&mut self, only: Option<Pane>, focus: Pane) {
        (self.only, self.detail) = (only, false);
        self.focus = focus;
        if !self.panes().contains(&focus) {
            self.focus = Pane::Cs;
        }
    }

    fn select(&mut self, by: isize) {
        let rows = self.table(self.focus).rows.len();
        let at = self.selected(self.focus, rows).saturating_add_signed(by);
        self.selected.insert(self.focus, at.min(rows.saturating_sub(1)));
    }

    fn sort_by_next(&mut self) {
        let grid = self.grid(self.focus);
        let now = self.sorted_by(self.focus).and_then(|(name, _)| grid.column(name));
        match now.map_or(0, |at| at + 1) {
            at if at < grid.heads.len() => {
                self.orders.insert(self.focus, vec![(grid.heads[at], false)]);
            }
            // After the last column: the order of the cluster.
            _ => {
                self.orders.remove(&self.focus);
            }
        }
    }

    fn reverse(&mut self) {
        if let Some(first) = self.orders.get_mut(&self.focus).and_then(|order| order.first_mut()) {
            first.1 = !first.1;
        }
    }
}
