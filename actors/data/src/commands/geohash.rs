//! Geohashes: 52-bit encodings of coordinates, and distances between them.
//!
//! Source: `geohash.c` and `geohash_helper.c` of Redis 7.2. As in Redis, the earth is modeled as a
//! sphere.

use std::{f64::consts::FRAC_PI_2, ops::Range};

/// The number of geohash bits per coordinate.
const STEPS: u32 = 26;
/// The latitude limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// The number of geohashes.
pub(super) const HASHES: u64 = 1 << (2 * STEPS);

/// A position in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Coordinates {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

/// Interleaves two numbers: `even` gives the even bits of the result, and `odd` the odd bits.
fn interleave(even: u32, odd: u32) -> u64 {
    (0..32).fold(0, |bits, at| {
        bits | u64::from(even >> at & 1) << (2 * at) | u64::from(odd >> at & 1) << (2 * at + 1)
    })
}

fn even_bits(bits: u64) -> u32 {
    (0..32).fold(0, |even, at| even | u32::try_from(bits >> (2 * at) & 1).unwrap_or(0) << at)
}

/// Quantizes a value in `-max..=max` to [`STEPS`] bits.
fn bits(value: f64, max: f64) -> u32 {
    let share = (value + max) / (2.0 * max);
    // The result is between 0 and 2^26, because `value` is in range.
    (share * f64::from(1_u32 << STEPS)) as u32
}

impl Coordinates {
    pub(super) fn is_valid(self) -> bool {
        self.longitude.abs() <= 180.0 && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Encodes the position as the geohash that is stored as a member's score.
    pub(super) fn hash(self) -> u64 {
        interleave(bits(self.latitude, LATITUDE_MAX), bits(self.longitude, 180.0))
    }

    /// Returns the center of a geohash cell.
    pub(super) fn of(hash: u64) -> Coordinates {
        let cell_center = |bits: u32, max: f64| {
            let edge = |step: f64| -max + step / f64::from(1_u32 << STEPS) * 2.0 * max;
            ((edge(f64::from(bits)) + edge(f64::from(bits) + 1.0)) / 2.0).clamp(-max, max)
        };
        Coordinates {
            longitude: cell_center(even_bits(hash >> 1), 180.0),
            latitude: cell_center(even_bits(hash), LATITUDE_MAX),
        }
    }

    /// Formats the position as a standard base-32 geohash string.
    pub(super) fn text(self) -> String {
        const LETTERS: &[u8] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let hash = interleave(bits(self.latitude, 90.0), bits(self.longitude, 180.0));
        let letter = |at: u32| {
            // 52 bits fill ten characters. As in Redis, the eleventh is always `0`.
            let index = if at == 10 { 0 } else { hash >> (52 - 5 * (at + 1)) & 0x1f };
            LETTERS
                .get(usize::try_from(index).unwrap_or(0))
                .map_or('0', |letter| char::from(*letter))
        };
        (0..11).map(letter).collect()
    }

    /// The haversine distance in meters.
    pub(super) fn distance(self, other: Coordinates) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let u = ((to - from) / 2.0).sin();
        let v = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if v == 0.0 {
            return self.north_distance(other);
        }
        2.0 * EARTH_RADIUS * (u * u + from.cos() * to.cos() * v * v).sqrt().asin()
    }

    /// Returns ascending, disjoint ranges of geohashes that cover all positions up to `north`
    /// meters north or south of this one, and up to `east` meters east or west.
    pub(super) fn cover(self, north: f64, east: f64) -> Vec<Range<u64>> {
        /// The most cells along each axis.
        const CELLS: i64 = 4;
        const STEP_MAX: i64 = (1 << STEPS) - 1;
        let latitudes = (north / EARTH_RADIUS).to_degrees();
        // By the haversine formula, a distance spans the most longitudes nearest to a pole.
        let polar = (self.latitude.abs() + latitudes).min(LATITUDE_MAX).to_radians();
        let sine = (east / EARTH_RADIUS / 2.0).min(FRAC_PI_2).sin() / polar.cos();
        let longitudes = 2.0 * sine.min(1.0).asin().to_degrees();
        // The margin of two steps absorbs rounding errors.
        let steps = |center: f64, reach: f64, max: f64| {
            let step = |degrees: f64| (degrees + max) / (2.0 * max) * f64::from(1_u32 << STEPS);
            let reach = reach.min(2.0 * max);
            [step(center - reach) as i64 - 2, step(center + reach) as i64 + 2]
        };
        let rows = steps(self.latitude, latitudes, LATITUDE_MAX).map(|it| it.clamp(0, STEP_MAX));
        let columns = steps(self.longitude, longitudes, 180.0);
        let fits = |[first, last]: [i64; 2], shift: u32| (last >> shift) - (first >> shift) < CELLS;
        let shift = (0..STEPS).find(|it| fits(rows, *it) && fits(columns, *it)).unwrap_or(STEPS);
        // Longitudes wrap around at the antimeridian.
        let cells = |[first, last]: [i64; 2]| {
            (first >> shift..=last >> shift).map(|cell| (cell << shift & STEP_MAX) as u32)
        };
        let row_starts = |row| cells(columns).map(move |column| interleave(row, column));
        let mut starts: Vec<u64> = cells(rows).flat_map(row_starts).collect();
        starts.sort_unstable();
        starts.dedup();
        let size = 1 << (2 * shift);
        let runs = starts.chunk_by(|start, next| start + size == *next);
        runs.filter_map(|run| Some(*run.first()?..run.last()? + size)).collect()
    }

    /// The distance along a meridian in meters.
    pub(super) fn north_distance(self, other: Coordinates) -> f64 {
        EARTH_RADIUS * (other.latitude.to_radians() - self.latitude.to_radians()).abs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cover_has_every_position_within_the_distance() {
        let mut seed = 1;
        let mut share = || crate::common::splitmix::next(&mut seed) as f64 / 2_f64.powi(63) - 1.0;
        for _ in 0..3_000 {
            // Most centers are near a pole or the antimeridian.
            let (east, north) = (share().cbrt().cbrt(), share().cbrt());
            let center = Coordinates { longitude: 180.0 * east, latitude: LATITUDE_MAX * north };
            let scale = 180.0 * share().powi(6);
            let longitude = (center.longitude + scale * share() + 180.0).rem_euclid(360.0) - 180.0;
            let latitude = (center.latitude + scale * share()).clamp(-85.05, 85.05);
            let hash = Coordinates { longitude, latitude }.hash();
            let distance = center.distance(Coordinates::of(hash));
            let cover = center.cover(distance, distance);
            assert!(cover.iter().any(|range| range.contains(&hash)), "{center:?} {distance}");
            assert!(cover.len() <= 16 && cover.is_sorted_by(|one, next| one.end < next.start));
        }
    }

    #[test]
    fn geohashes_and_distances_match_redis() {
        let palermo = Coordinates { longitude: 13.361389, latitude: 38.115556 };
        let catania = Coordinates { longitude: 15.087269, latitude: 37.502669 };
        assert_eq!(palermo.hash(), 3_479_099_956_230_698);
        assert_eq!(catania.hash(), 3_479_447_370_796_909);
        let (a, b) = (Coordinates::of(palermo.hash()), Coordinates::of(catania.hash()));
        assert_eq!(format!("{:.4}", a.distance(b)), "166274.1516");
        assert_eq!((a.text(), b.text()), ("sqc8b49rny0".into(), "sqdtr74hyu0".into()));
        assert_eq!(format!("{:.17}", a.longitude), "13.36138933897018433");
    }
}
