//! Geospatial commands. A location is a sorted set member whose score is a
//! [geohash](super::geohash).
//!
//! A search scans all members of a packed set. In a paged set it scans the geohash cells that cover
//! its area.

use super::{
    SLOW_READ, SLOW_WRITE, arity_error,
    geohash::{Coordinates, HASHES},
    sets::put,
    sorted_sets::{ZaddOptions, zadd_with},
};
use crate::{
    acl::{CommandAccess, KeyAccess},
    commands::{
        execution::{CommandResult, Execution, Stop},
        notifications::{EventBuilder, Notify},
        spec::{CommandHandler, CommandSpec, reader, writer},
    },
    common::{
        args::{self, SYNTAX},
        number,
    },
    frame::Frame,
    types::{
        Bound, SortedSet,
        tree::{TreeResult, try_each, try_map},
    },
};
use bytes::Bytes;
use std::ops::Range;

const GROUP: &str = "geo";
/// The number of members that a search examines before it checks whether `ANY` is satisfied.
const CHUNK_MEMBERS: usize = 16;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec<CommandHandler>] = &[
    writer("geoadd", -5, geoadd).flags(SLOW_WRITE).access(KeyAccess::WRITE)
        .notify(Notify::Never)
        .about(GROUP, "3.2.0", "Adds members with their coordinates."),
    reader("geopos", -2, geopos).flags(SLOW_READ)
        .about(GROUP, "3.2.0", "Returns the coordinates of members."),
    reader("geodist", -4, geodist).flags(SLOW_READ)
        .about(GROUP, "3.2.0", "Returns the distance between two members."),
    reader("geohash", -2, geohash).flags(SLOW_READ)
        .about(GROUP, "3.2.0", "Returns the coordinates of members as geohashes."),
    reader("geosearch", -7, |exec, args| search(exec, args, false)).flags(SLOW_READ)
        .about(GROUP, "6.2.0", "Returns the members within an area."),
    writer("geosearchstore", -8, |exec, args| search(exec, args, true)).keys(1, 2, 1)
        .flags(SLOW_WRITE).accesses(KeyAccess::WRITE, KeyAccess::READ)
        .about(GROUP, "6.2.0", "Stores the members within an area."),
    writer("georadius", -6, |exec, args| radius(exec, args, false, true))
        .flags(&["write", "movablekeys"]).access(KeyAccess::READ).access_with(radius_access)
        .notify(Notify::OnChangeWith(radius_events))
        .about(GROUP, "3.2.0", "Returns or stores the members around a point."),
    reader("georadius_ro", -6, |exec, args| radius(exec, args, false, false)).flags(SLOW_READ)
        .about(GROUP, "3.2.10", "Returns the members around a point."),
    writer("georadiusbymember", -5, |exec, args| radius(exec, args, true, true))
        .flags(&["write", "movablekeys"]).access(KeyAccess::READ).access_with(radius_access)
        .notify(Notify::OnChangeWith(radius_events))
        .about(GROUP, "3.2.0", "Returns or stores the members around another one."),
    reader("georadiusbymember_ro", -5, |exec, args| radius(exec, args, true, false))
        .flags(SLOW_READ).about(GROUP, "3.2.10", "Returns the members around another one."),
];

fn parse_coordinates(longitude: &[u8], latitude: &[u8]) -> Result<Coordinates, Stop> {
    let read = |input| number::read_double(input).ok_or(super::sorted_sets::NOT_A_FLOAT);
    let point = Coordinates { longitude: read(longitude)?, latitude: read(latitude)? };
    if point.is_valid() {
        return Ok(point);
    }
    let Coordinates { longitude, latitude } = point;
    Err(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}").into())
}

/// Parses a unit and returns its length in meters.
fn unit(input: &Bytes) -> Result<f64, Stop> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let found = units.into_iter().find(|(name, _)| args::is(input, name));
    Ok(found.ok_or("ERR unsupported unit provided. please use M, KM, FT, MI")?.1)
}

/// Converts a member's score, a 52-bit geohash, to coordinates.
fn at(score: f64) -> Coordinates {
    Coordinates::of(score as u64)
}

fn geoadd(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, options @ ..] = args else { return Err(arity_error(args).into()) };
    let (mut rules, mut rest) = (ZaddOptions::default(), options);
    while let [option, after @ ..] = rest {
        if args::is(option, "NX") {
            rules.only_new = true;
        } else if args::is(option, "XX") {
            rules.only_existing = true;
        } else if args::is(option, "CH") {
            rules.count_changed = true;
        } else {
            break;
        }
        rest = after;
    }
    let (triples, odd) = rest.as_chunks::<3>();
    if !odd.is_empty() || triples.is_empty() || (rules.only_new && rules.only_existing) {
        return Err(SYNTAX.into());
    }
    let read = |[longitude, latitude, member]: &[Bytes; 3]| {
        Ok((parse_coordinates(longitude, latitude)?.hash() as f64, member.clone()))
    };
    let pairs = triples.iter().map(read).collect::<Result<Vec<_>, Stop>>()?;
    zadd_with(exec, key, rules, &pairs)
}

fn coordinates_frame(point: Coordinates) -> Frame {
    Frame::Array(vec![Frame::Double(point.longitude), Frame::Double(point.latitude)])
}

fn geopos(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(arity_error(args).into()) };
    let set = exec.read_or_empty::<SortedSet>(key)?;
    let point = |member: &Bytes| {
        Ok(set.score(member)?.map_or(Frame::NilArray, |score| coordinates_frame(at(score))))
    };
    Ok(Frame::Array(try_map(members, point)?))
}

fn geohash(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, members @ ..] = args else { return Err(arity_error(args).into()) };
    let set = exec.read_or_empty::<SortedSet>(key)?;
    let text = |member: &Bytes| {
        Ok(set.score(member)?.map_or(Frame::Nil, |score| Frame::text(at(score).text())))
    };
    Ok(Frame::Array(try_map(members, text)?))
}

fn distance_text(meters: f64, unit: f64) -> Frame {
    Frame::text(format!("{:.4}", meters / unit))
}

fn geodist(exec: &mut Execution, args: &[Bytes]) -> CommandResult {
    let [_, key, from, to, options @ ..] = args else { return Err(arity_error(args).into()) };
    let unit = match options {
        [] => 1.0,
        [input] => unit(input)?,
        _ => return Err(SYNTAX.into()),
    };
    let set = exec.read_or_empty::<SortedSet>(key)?;
    let (Some(from), Some(to)) = (set.score(from)?, set.score(to)?) else { return Ok(Frame::Nil) };
    Ok(distance_text(at(from).distance(at(to)), unit))
}

#[derive(Clone, Copy)]
enum Area {
    Radius(f64),
    /// Width and height.
    Box(f64, f64),
}

struct GeoSearch<'a> {
    key: &'a Bytes,
    center: Coordinates,
    area: Area,
    unit: f64,
    options: GeoOptions<'a>,
}

#[derive(Default)]
struct GeoOptions<'a> {
    /// `None` if no order was requested.
    descending: Option<bool>,
    count: Option<usize>,
    any: bool,
    with_coordinates: bool,
    with_distance: bool,
    with_hash: bool,
    store: Option<&'a Bytes>,
    store_distance: bool,
}

impl<'a> GeoOptions<'a> {
    /// Parses one option and returns the remaining arguments. `None` if the option is unknown.
    fn take(&mut self, input: &'a [Bytes]) -> Result<Option<&'a [Bytes]>, Stop> {
        let [option, after @ ..] = input else { return Ok(None) };
        if args::is(option, "ASC") {
            self.descending = Some(false);
        } else if args::is(option, "DESC") {
            self.descending = Some(true);
        } else if args::is(option, "WITHCOORD") {
            self.with_coordinates = true;
        } else if args::is(option, "WITHDIST") {
            self.with_distance = true;
        } else if args::is(option, "WITHHASH") {
            self.with_hash = true;
        } else if args::is(option, "ANY") {
            self.any = true;
        } else if args::is(option, "COUNT")
            && let [count, after @ ..] = after
        {
            let count = usize::try_from(args::need_integer(count)?).ok().filter(|count| *count > 0);
            self.count = Some(count.ok_or("ERR COUNT must be > 0")?);
            return Ok(Some(after));
        } else {
            return Ok(None);
        }
        Ok(Some(after))
    }

    fn check(&self, name: &Bytes) -> Result<(), Stop> {
        if self.any && self.count.is_none() {
            return Err("ERR the ANY argument requires COUNT argument".into());
        }
        let has_with_option = self.with_coordinates || self.with_distance || self.with_hash;
        if has_with_option && self.store.is_some() {
            let name = args::text(name).to_uppercase();
            let name = if name == "GEOSEARCHSTORE" {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(format!(
                "ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )
            .into());
        }
        Ok(())
    }
}

fn size(input: &[u8], name: &str) -> Result<f64, Stop> {
    let size = number::read_double(input).ok_or_else(|| format!("ERR need numeric {name}"))?;
    if size < 0.0 {
        let what = if name == "radius" { "radius" } else { "height or width" };
        return Err(format!("ERR {what} cannot be negative").into());
    }
    Ok(size)
}

fn member_coordinates(
    exec: &mut Execution,
    key: &[u8],
    member: &[u8],
) -> Result<Option<Coordinates>, Stop> {
    let Some(set) = exec.read::<SortedSet>(key)? else { return Ok(None) };
    let score = set.score(member)?.ok_or("ERR could not decode requested zset member")?;
    Ok(Some(at(score)))
}

/// Executes `GEOSEARCH`, or `GEOSEARCHSTORE` if `store` is set.
fn search(exec: &mut Execution, args: &[Bytes], store: bool) -> CommandResult {
    let (into, key, input) = match args {
        [_, into, key, input @ ..] if store => (Some(into), key, input),
        [_, key, input @ ..] if !store => (None, key, input),
        _ => return Err(arity_error(args).into()),
    };
    let mut options = GeoOptions { store: into, ..GeoOptions::default() };
    let (mut center, mut area, mut unit_of_area) = (None, None, 1.0);
    let mut has_center = exec.exists(key)?;
    let mut is_from_member = false;
    let mut rest = input;
    while let [word, after @ ..] = rest {
        // A later center or area replaces one of the same kind.
        rest = match after {
            [member, after @ ..]
                if args::is(word, "FROMMEMBER") && (center.is_none() || is_from_member) =>
            {
                is_from_member = true;
                let found = member_coordinates(exec, key, member)?;
                has_center &= found.is_some();
                center = Some(found.unwrap_or(Coordinates { longitude: 0.0, latitude: 0.0 }));
                after
            }
            [longitude, latitude, after @ ..]
                if args::is(word, "FROMLONLAT") && !is_from_member =>
            {
                center = Some(parse_coordinates(longitude, latitude)?);
                after
            }
            [radius, input, after @ ..]
                if args::is(word, "BYRADIUS") && !matches!(area, Some(Area::Box(..))) =>
            {
                unit_of_area = unit(input)?;
                area = Some(Area::Radius(size(radius, "radius")? * unit_of_area));
                after
            }
            [width, height, input, after @ ..]
                if args::is(word, "BYBOX") && !matches!(area, Some(Area::Radius(_))) =>
            {
                unit_of_area = unit(input)?;
                let (width, height) = (size(width, "width")?, size(height, "height")?);
                area = Some(Area::Box(width * unit_of_area, height * unit_of_area));
                after
            }
            after if store && args::is(word, "STOREDIST") => {
                options.store_distance = true;
                after
            }
            _ => options.take(rest)?.ok_or(SYNTAX)?,
        };
    }
    let name = args.first().map(|name| args::text(name).to_lowercase()).unwrap_or_default();
    let center = center.ok_or_else(|| {
        format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
    })?;
    let area = area.ok_or_else(|| {
        format!("ERR exactly one of BYRADIUS and BYBOX can be specified for {name}")
    })?;
    options.check(args.first().ok_or(SYNTAX)?)?;
    let search = GeoSearch { key, center, area, unit: unit_of_area, options };
    find(exec, &search, has_center)
}

/// Adds the `STORE` or `STOREDIST` key of a `GEORADIUS` call to the keys that ACL checks.
fn radius_access(args: &[Bytes], access: &mut CommandAccess) {
    let is_store = |word: &Bytes| args::is(word, "STORE") || args::is(word, "STOREDIST");
    // The options follow the key, the center, the radius and its unit.
    let options_at =
        if args.first().is_some_and(|name| args::is(name, "GEORADIUS")) { 6 } else { 5 };
    let (mut rest, mut stored) = (args.get(options_at..).unwrap_or_default(), None);
    while let [word, after @ ..] = rest {
        rest = match after {
            [key, after @ ..] if is_store(word) => {
                stored = Some(key.clone());
                after
            }
            _ => after,
        };
    }
    access.keys.extend(stored.map(|key| (key, KeyAccess::WRITE)));
}

fn radius_events(events: &mut EventBuilder<'_>) {
    events.emit_stored("georadiusstore");
}

fn radius(exec: &mut Execution, args: &[Bytes], by_member: bool, may_store: bool) -> CommandResult {
    let (key, center, input) = match args {
        [_, key, member, input @ ..] if by_member => {
            (key, member_coordinates(exec, key, member)?, input)
        }
        [_, key, longitude, latitude, input @ ..] if !by_member => {
            (key, Some(parse_coordinates(longitude, latitude)?), input)
        }
        _ => return Err(arity_error(args).into()),
    };
    let [radius, unit_name, input @ ..] = input else { return Err(arity_error(args).into()) };
    let radius = size(radius, "radius")?;
    let unit = unit(unit_name)?;
    let (mut options, mut rest) = (GeoOptions::default(), input);
    while let [word, after @ ..] = rest {
        rest = match after {
            [into, after @ ..]
                if may_store && (args::is(word, "STORE") || args::is(word, "STOREDIST")) =>
            {
                options.store = Some(into);
                options.store_distance = args::is(word, "STOREDIST");
                after
            }
            _ => options.take(rest)?.ok_or(SYNTAX)?,
        };
    }
    options.check(args.first().ok_or(SYNTAX)?)?;
    let has_center = exec.exists(key)? && center.is_some();
    let center = center.unwrap_or(Coordinates { longitude: 0.0, latitude: 0.0 });
    find(
        exec,
        &GeoSearch { key, center, area: Area::Radius(radius * unit), unit, options },
        has_center,
    )
}

/// A search result: the distance from the center in meters, the score and the member.
type GeoMatch = (f64, f64, Bytes);

/// Returns ascending ranges of ranks that have all members within the area of a search.
fn candidates(set: &SortedSet, search: &GeoSearch<'_>) -> TreeResult<Vec<Range<usize>>> {
    if !set.is_paged() {
        return Ok(std::iter::once(0..set.len()).collect());
    }
    let cells = match search.area {
        Area::Radius(radius) => search.center.cover(radius, radius),
        Area::Box(width, height) => search.center.cover(height / 2.0, width / 2.0),
    };
    let scores =
        |cell: Range<u64>| (Bound::Inclusive(cell.start as f64), Bound::Exclusive(cell.end as f64));
    // A score that is no geohash also stands for a position, which may be within any area.
    let below = (Bound::First, Bound::Exclusive(0.0));
    let above = (Bound::Inclusive(HASHES as f64), Bound::Last);
    let all = [below].into_iter().chain(cells.into_iter().map(scores)).chain([above]);
    try_map(all, |(from, to)| set.by_score(from, to))
}

fn find(exec: &mut Execution, search: &GeoSearch<'_>, has_center: bool) -> CommandResult {
    let options = &search.options;
    let set = exec.read_or_empty::<SortedSet>(search.key)?;
    let within = |score: f64, member: &Bytes| -> Option<GeoMatch> {
        let point = at(score);
        let distance = search.center.distance(point);
        let fits = match search.area {
            Area::Radius(radius) => distance <= radius,
            Area::Box(width, height) => {
                let projected = Coordinates { longitude: search.center.longitude, ..point };
                search.center.north_distance(point) <= height / 2.0
                    && point.distance(projected) <= width / 2.0
            }
        };
        fits.then(|| (distance, score, member.clone()))
    };
    let max = options.count.unwrap_or(usize::MAX);
    let taken = if options.any { max } else { usize::MAX };
    let mut found: Vec<GeoMatch> = Vec::new();
    let ranges = if has_center { candidates(&set, search)? } else { Vec::new() };
    let chunks = ranges.into_iter().flat_map(|ranks| {
        ranks.clone().step_by(CHUNK_MEMBERS).map(move |at| at..ranks.end.min(at + CHUNK_MEMBERS))
    });
    try_each(chunks, |chunk| {
        if found.len() < taken {
            set.map_range(chunk, |score, member| found.extend(within(score, member)))?;
        }
        Ok(())
    })?;
    found.truncate(taken);
    // COUNT without ANY implies ascending order.
    let order = options.descending.or((options.count.is_some() && !options.any).then_some(false));
    if let Some(descending) = order {
        found.sort_by(|a, b| if descending { b.0.total_cmp(&a.0) } else { a.0.total_cmp(&b.0) });
    }
    found.truncate(max);
    if let Some(into) = options.store {
        let score = |(distance, score, member): GeoMatch| {
            (member, if options.store_distance { distance / search.unit } else { score })
        };
        let stored: SortedSet = found.into_iter().map(score).collect();
        let length = stored.len();
        put(exec, into, stored)?;
        return Ok(Frame::length(length));
    }
    let show = |(distance, score, member): &GeoMatch| {
        let mut parts = vec![Frame::bulk(member)];
        if options.with_distance {
            parts.push(distance_text(*distance, search.unit));
        }
        if options.with_hash {
            parts.push(Frame::Int(*score as i64));
        }
        if options.with_coordinates {
            parts.push(coordinates_frame(at(*score)));
        }
        if parts.len() > 1 { Frame::Array(parts) } else { Frame::bulk(member) }
    };
    Ok(Frame::Array(found.iter().map(show).collect()))
}
