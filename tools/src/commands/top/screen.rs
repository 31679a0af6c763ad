//! How the model of `top` looks on a terminal of any size.

use super::fit::{self, clip};
use super::model::{Model, Pane};
use crate::tables::{self, Grid, Mood, human};
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Clear, Paragraph, Row, Sparkline, Table, TableState};
use shards::output::one_line;
use wire::mds_api::ClusterStat;

/// A title, the heads and a row.
const MIN_TABLE_HEIGHT: u16 = 3;
const USEFUL_TABLE_HEIGHT: u16 = 5;
const BY_IMPORTANCE: [Pane; 6] =
    [Pane::Cs, Pane::Volumes, Pane::Events, Pane::Mds, Pane::Clients, Pane::Files];

const KEYS: &str =
    "h help  q quit  a all  m MDS  c CS  i views  t clients  d disks  f files  x chunks  e events  / filter";

const HELP: &str = "\
a  all tables                        m  metadata servers
c  chunk servers                     i  next view of the chunk servers
t  clients                           x  chunks by state
f  busiest files                     d  disks (volumes)
e  events                            v  events: all, or warnings and errors
g  events below the other tables     n  host names
Tab      the next table              Arrows, PgUp, PgDn, Home, End: move
s  sort by the next column           r  reverse the order
/  filter rows by text               Esc  clear the filter
Enter    details of the row          q  quit

MDS: 'M' is the master. CS: active, inactive (silent for less than
mds.wd.offline_tout), offline (longer: its replicas are rebuilt), dropped.
Flags: J journal on an SSD, D direct I/O without an SSD journal, C checksums,
c journal clean, R read cache. Settings: ETC/pstorage.conf (cs.sort, …).";

fn style(mood: Mood) -> Style {
    match mood {
        Mood::Good => Style::new().fg(Color::Green),
        Mood::Plain => Style::new(),
        Mood::Warn => Style::new().fg(Color::Yellow),
        Mood::Bad => Style::new().fg(Color::Red).add_modifier(Modifier::BOLD),
    }
}

pub fn draw(frame: &mut Frame, model: &Model) {
    let is_tall = frame.area().height >= 36;
    let head = match &model.stat {
        // These need the room more.
        _ if !is_tall && (model.help || model.detail) => Vec::new(),
        Some(stat) => header(stat, model),
        None => vec![Line::from("Connecting to the metadata servers …")],
    };
    let width = frame.area().width.max(1);
    let head: Vec<Line> = head.into_iter().flat_map(|line| fit::wrap(line, width.into())).collect();
    let head_rows = head.len() as u16;
    let curves = if is_tall && model.stat.is_some() { 3 } else { 0 };
    let [top, curve, body, foot] = Layout::vertical([
        Constraint::Length(head_rows),
        Constraint::Length(curves),
        Constraint::Min(MIN_TABLE_HEIGHT),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(Paragraph::new(head), top);
    if curves > 0 {
        draw_curves(frame, curve, model);
    }
    let mut left_out = Vec::new();
    if model.help {
        frame.render_widget(Paragraph::new(HELP), body);
    } else if model.detail {
        draw_detail(frame, body, model);
    } else {
        left_out = draw_tables(frame, body, model);
    }
    let clipped = |text: String| Line::from(clip(&one_line(&text.replace('\n', " ")), width.into()));
    let line = match (&model.trouble, model.typing) {
        (_, true) => clipped(format!("filter: {}_", model.filter)),
        // What it means for the picture above comes first: the line may be cut.
        (Some(why), _) if model.stat.is_some() => clipped(format!("NOT CURRENT: {why}")).red(),
        (Some(why), _) => clipped(why.clone()).red(),
        _ if !model.filter.is_empty() => clipped(format!("only '{}' (Esc: all)  {KEYS}", model.filter)),
        _ if !left_out.is_empty() => {
            let titles: Vec<String> = left_out.iter().map(|pane| pane.title().to_lowercase()).collect();
            clipped(format!("h help  q quit  Tab: {}", titles.join(", "))).dim()
        }
        _ => Line::from(KEYS).dim(),
    };
    frame.render_widget(Clear, foot);
    frame.render_widget(Paragraph::new(line), foot);
}

/// The lines above the tables, as `stat` prints them.
fn header(stat: &ClusterStat, model: &Model) -> Vec<Line<'static>> {
    let mark = |ok: bool| match ok {
        true => Span::styled("[OK]", style(Mood::Good)),
        false => Span::styled("[!!]", style(Mood::Warn)),
    };
    let c = &stat.chunks;
    let share = |n: u64| 100.0 * n as f64 / c.total.max(1) as f64;
    // States that nothing is in are of no interest. Three are always shown, and two call for nothing.
    let left_out = ["healthy", "degraded", "urgent", "void", "unique"];
    let rest: String = tables::chunk_states(c)
        .iter()
        .filter(|of| of.count > 0 && !left_out.contains(&of.state))
        .map(|of| format!(", {}: {}", of.state, of.count))
        .collect();
    let has_space = tables::space_mood(stat, &model.conf) == Mood::Good;
    let [mds_line, cs_line] = tables::server_lines(stat);
    let [fs_line, io_line] = tables::use_lines(stat);
    let mut lines = vec![
        Line::from(vec![
            format!("Cluster '{}': ", stat.cluster).into(),
            Span::styled(stat.status.clone(), style(tables::cluster_mood(stat)).add_modifier(Modifier::BOLD)),
            if model.conditions.is_empty() { String::new() } else { format!(" ({})", model.conditions) }
                .into(),
        ]),
        Line::from(vec!["Space: ".into(), mark(has_space), format!(" {}", tables::space_line(stat)).into()]),
        Line::from(mds_line),
        Line::from(cs_line),
        Line::from(format!(
            "License: {}, Replication: {} norm, {} limit",
            stat.license, stat.default_policy.normal, stat.default_policy.minimum
        )),
        Line::from(vec![
            "Chunks: ".into(),
            mark(tables::chunks_mood(c) == Mood::Good),
            format!(
                " {} total, {:.2}% healthy, {:.2}% degraded, {:.2}% urgent{rest}",
                c.total,
                if c.total == 0 { 100.0 } else { share(c.healthy) },
                share(c.degraded),
                share(c.urgent)
            )
            .into(),
        ]),
        Line::from(fs_line),
        Line::from(io_line),
    ];
    lines.extend(model.sites.as_ref().map(|sites| Line::from(admin::sites::line(sites))));
    let coding = model.coding.as_ref().map(admin::coding::line);
    lines.extend(coding.map(|line| Line::from(format!("Erasure coding: {line}"))));
    lines.extend(model.cost.as_ref().map(|cost| Line::from(admin::coding::cost_line(cost))));
    let r = &stat.repair;
    if r.waiting + r.copying + r.without_place > 0 {
        let left = r.seconds_left.map_or("-".into(), tables::duration);
        lines.push(Line::from(format!(
            "Repair: {} queued, {} copying, {} without a target, {} done at {:.1}/s, {left} left",
            r.waiting, r.copying, r.without_place, r.done, r.chunks_per_s
        )));
    }
    lines
}

fn draw_curves(frame: &mut Frame, area: Rect, model: &Model) {
    let halves: [Rect; 2] = Layout::horizontal([Constraint::Fill(1); 2]).spacing(2).areas(area);
    for (half, name, points, colour) in
        [(halves[0], "read", &model.reads, Color::Cyan), (halves[1], "write", &model.writes, Color::Magenta)]
    {
        let seen: Vec<u64> = points.iter().rev().take(half.width.into()).rev().copied().collect();
        let most = seen.iter().max().copied().unwrap_or(0);
        let [title, graph] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(half);
        let text = clip(&format!("{name}, peak {}/s", human(most)), title.width.into());
        frame.render_widget(Paragraph::new(text.dim()), title);
        frame.render_widget(Sparkline::default().data(&seen).style(Style::new().fg(colour)), graph);
    }
}

/// Returns the tables for which there is no room.
fn draw_tables(frame: &mut Frame, area: Rect, model: &Model) -> Vec<Pane> {
    let mut tables: Vec<(Pane, Grid)> =
        model.panes().into_iter().map(|pane| (pane, model.table(pane))).collect();
    let shown = fitting(&tables, model.focus, area.height);
    let left_out = tables.extract_if(.., |(pane, _)| !shown.contains(pane)).map(|(pane, _)| pane).collect();
    if tables.is_empty() {
        return left_out;
    }
    // Each has an empty line below if there is room for that.
    let wanted: Vec<u16> = tables.iter().map(|(_, grid)| wanted_height(grid)).collect();
    let all: u32 = wanted.iter().map(|rows| u32::from(*rows) + 1).sum();
    let gap = u16::from(all <= u32::from(area.height) + 1 || area.height > 30);
    let heights = shares(&wanted, area.height.saturating_sub(gap * (tables.len() as u16 - 1)));
    let mut y = area.y;
    for ((pane, grid), height) in tables.iter().zip(heights) {
        draw_table(frame, Rect { y, height, ..area }, model, *pane, grid);
        y += height + gap;
    }
    left_out
}

fn wanted_height(grid: &Grid) -> u16 {
    (grid.rows.len().max(1) + 2).min(1 << 14) as u16
}

/// All tables if each gets a row. Otherwise the one with the focus and the most important others, with a few rows each.
fn fitting(tables: &[(Pane, Grid)], focus: Pane, mut room: u16) -> Vec<Pane> {
    let is_tight = usize::from(room) < tables.len() * usize::from(MIN_TABLE_HEIGHT);
    let mut ranked: Vec<&(Pane, Grid)> = tables.iter().collect();
    ranked.sort_by_key(|(pane, _)| (*pane != focus, BY_IMPORTANCE.iter().position(|other| other == pane)));
    let mut shown = Vec::new();
    for (pane, grid) in ranked {
        if room >= MIN_TABLE_HEIGHT {
            shown.push(*pane);
            room -= if is_tight {
                wanted_height(grid).min(USEFUL_TABLE_HEIGHT).min(room)
            } else {
                MIN_TABLE_HEIGHT
            };
        }
    }
    shown
}

fn draw_table(frame: &mut Frame, area: Rect, model: &Model, pane: Pane, grid: &Grid) {
    let [title, body] = Layout::vertical([Constraint::Length(1), Constraint::Min(1)]).areas(area);
    let chosen = pane == model.focus;
    let at = model.selected(pane, grid.rows.len());
    let mut name = pane.title().to_string();
    if pane == Pane::Cs {
        name += &format!(" ({})", model.cs_view.name());
    }
    let room = usize::from(body.height.saturating_sub(1));
    if grid.rows.len() > room {
        name += &format!(", {} of {}", at + 1, grid.rows.len());
    }
    if pane == Pane::Volumes {
        name += &format!(" ({})", one_line(&model.volumes_line()));
    }
    let name = clip(&name, area.width.into());
    let name = if chosen { Span::from(name).bold().underlined() } else { Span::from(name).bold() };
    frame.render_widget(Paragraph::new(name), title);
    if grid.rows.is_empty() {
        frame.render_widget(Paragraph::new("none".dim()), body);
        return;
    }
    let sorted = model.sorted_by(pane);
    let heads = grid.heads.iter().map(|head| match sorted {
        Some((by, inverse)) if by == *head => format!("{head}{}", if inverse { '▼' } else { '▲' }),
        _ => head.to_string(),
    });
    let heads: Vec<String> = heads.collect();
    let layout = fit::columns(grid, &heads, body.width.into());
    let cells = |texts: Vec<&String>| {
        let cells = texts.into_iter().zip(&layout.widths).map(|(text, width)| Cell::from(clip(text, *width)));
        Row::new(cells.collect::<Vec<_>>())
    };
    // Only what can be seen is made: there may be thousands.
    let first = (at + 1).saturating_sub(room);
    let rows = grid.rows.iter().skip(first).take(room);
    let rows =
        rows.map(|row| cells(row.cells.iter().map(|cell| &cell.text).collect()).style(style(row.mood)));
    let table = Table::new(rows, layout.widths.iter().map(|width| Constraint::Length(*width as u16)))
        .column_spacing(layout.spacing as u16)
        .header(cells(heads.iter().collect()).style(Style::new().dim()))
        .row_highlight_style(Style::new().reversed());
    let mut state = TableState::new().with_selected(chosen.then_some(at - first));
    frame.render_stateful_widget(table, body, &mut state);
}

fn draw_detail(frame: &mut Frame, area: Rect, model: &Model) {
    let facts = model.facts();
    let widest = facts.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let title = format!("{} (Enter: back)", model.focus.title());
    let mut lines = vec![Line::from(title).bold()];
    // Facts in two columns where there is not room enough below each other.
    let room = usize::from(area.height).max(1);
    let has_halves = facts.len() + 1 > room && area.width >= 80;
    let width = usize::from(if has_halves { (area.width - 1) / 2 } else { area.width });
    for (name, value) in &facts {
        let fact = format!("{name:<widest$}  {}", one_line(value));
        match has_halves {
            true => lines.push(Line::from(clip(&fact, width))),
            false => lines.extend(fit::wrap(Line::from(fact), width)),
        }
    }
    if facts.is_empty() {
        lines.push(Line::from("no row is selected"));
    }
    if has_halves {
        let right = lines.split_off(room.min(lines.len()));
        let halves: [Rect; 2] = Layout::horizontal([Constraint::Fill(1); 2]).spacing(1).areas(area);
        frame.render_widget(Paragraph::new(lines), halves[0]);
        frame.render_widget(Paragraph::new(right), halves[1]);
    } else {
        frame.render_widget(Paragraph::new(lines), area);
    }
}

/// Divides `room` rows: small tables get all they want, the others share the rest evenly.
fn shares(wanted: &[u16], room: u16) -> Vec<u16> {
    let mut given = vec![0; wanted.len()];
    let mut room = room;
    while room > 0 {
        let underfull: Vec<usize> = (0..wanted.len()).filter(|n| given[*n] < wanted[*n]).collect();
        if underfull.is_empty() {
            break;
        }
        let each = (room / underfull.len() as u16).max(1);
        for n in underfull {
            let more = each.min(wanted[n] - given[n]).min(room);
            given[n] += more;
            room -= more;
        }
    }
    given
}

#[cfg(test)]
mod tests {
    use super::shares;

    #[test]
    fn rows_are_shared_evenly_and_none_is_wasted() {
        assert_eq!(shares(&[5, 3], 20), [5, 3]);
        assert_eq!(shares(&[5, 100, 3], 20), [5, 12, 3]);
        assert_eq!(shares(&[1000, 1000], 11), [6, 5]);
        assert_eq!(shares(&[4, 4, 4], 2), [1, 1, 0]);
        assert_eq!(shares(&[4], 0), [0]);
    }
}
