//! Decides which member owns each shard.
//!
//! Replicas of all releases must compute the same plan from the same members. Otherwise, a shard could stay without an
//! owner. So the result must never change.

use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A replica, as its labels describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    /// The member knows the shards below this number.
    pub(super) count: usize,
    /// The shards that the member leaves to others, because their work keeps failing.
    pub(super) failed: BTreeSet<usize>,
}

impl Member {
    fn accepts(&self, shard: usize) -> bool {
        shard < self.count && !self.failed.contains(&shard)
    }
}

/// Returns the id of each shard's owner. `members` are sorted by their ids.
pub(super) fn owners(members: &[Member]) -> Vec<u64> {
    let bounds: BTreeSet<usize> = members.iter().map(|member| member.count).chain([0]).collect();
    let bounds = Vec::from_iter(bounds);
    let mut plan = Plan { members, owners: vec![0; bounds[bounds.len() - 1]], loads: vec![0; members.len()] };
    // The shards that the fewest members know come first, so that the others can even out the shares.
    for range in bounds.windows(2).rev() {
        plan.spread((range[0]..range[1]).collect(), |index, shard| shard < members[index].count);
    }
    plan.reassign_failed();
    plan.owners.into_iter().map(|index| members[index].id).collect()
}

/// Refers to a member by its index.
struct Plan<'a> {
    members: &'a [Member],
    owners: Vec<usize>,
    /// How many shards each member was given, including those that it has passed on.
    loads: Vec<usize>,
}

impl Plan<'_> {
    /// Passes on the shards that have failed on their owners. This moves no other shard. A shard that has failed
    /// everywhere stays with its owner, which keeps trying.
    fn reassign_failed(&mut self) {
        let members = self.members;
        let mut failed = vec![BTreeSet::new(); members.len()];
        for (shard, &owner) in self.owners.iter().enumerate() {
            if !members[owner].accepts(shard) {
                failed[owner].insert(shard);
            }
        }
        let is_broken: Vec<_> = failed.iter().zip(&self.loads).map(|(failed, &load)| failed.len() * 2 > load).collect();
        // The shards of a broken member come first, so that they stay in place while a single shard fails everywhere.
        failed.sort_by_key(|shards| Reverse(shards.len()));
        for shards in failed {
            let left = self.spread(shards, |index, shard| !is_broken[index] && members[index].accepts(shard));
            self.spread(left, |index, shard| members[index].accepts(shard));
        }
    }

    /// Gives each shard to the member with the lowest score that has room, and returns the shards that no member may
    /// take. A score depends only on the member and the shard, so most shards keep their owners when members change.
    fn spread(&mut self, mut shards: BTreeSet<usize>, may_take: impl Fn(usize, usize) -> bool) -> BTreeSet<usize> {
        let mut pairs = Vec::new();
        for (index, member) in self.members.iter().enumerate() {
            let allowed = shards.iter().filter(|&&shard| may_take(index, shard));
            pairs.extend(allowed.map(|&shard| (score(member.id, shard), shard, index)));
        }
        pairs.sort_unstable();
        // One round is enough, unless the members with room may not take the last shards.
        while !pairs.is_empty() {
            let takers: BTreeSet<_> = pairs.iter().map(|&(_, _, index)| index).collect();
            let wanted: BTreeSet<_> = pairs.iter().map(|&(_, shard, _)| shard).collect();
            let loads: Vec<_> = takers.into_iter().map(|index| self.loads[index]).collect();
            let (even, mut extra) = even_share(&loads, wanted.len());
            for &(_, shard, index) in &pairs {
                let load = self.loads[index];
                let has_room = load < even || (load == even && extra > 0);
                if has_room && shards.remove(&shard) {
                    extra -= usize::from(load == even);
                    self.loads[index] += 1;
                    self.owners[shard] = index;
                }
            }
            pairs.retain(|(_, shard, _)| shards.contains(shard));
        }
        shards
    }
}

/// Returns the load that all members reach with this many more shards, and how many members get one shard beyond it.
fn even_share(loads: &[usize], mut shards: usize) -> (usize, usize) {
    let mut even = 0;
    loop {
        let to_raise = loads.iter().filter(|&&load| load <= even).count();
        if shards < to_raise {
            return (even, shards);
        }
        shards -= to_raise;
        even += 1;
    }
}

/// The output of SplitMix64 with the index `shard`, for the seed `id`.
fn score(id: u64, shard: usize) -> u64 {
    let state = id.wrapping_add(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(shard as u64 + 1));
    let state = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let state = (state ^ state >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ state >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members with arbitrary ids, each of which knows this many shards.
    fn fleet(seed: u64, counts: &[usize]) -> Vec<Member> {
        let member = |(index, &count)| Member { id: score(seed, index), count, failed: BTreeSet::new() };
        let mut members: Vec<_> = counts.iter().enumerate().map(member).collect();
        members.sort_by_key(|member| member.id);
        members
    }

    fn share(owners: &[u64], member: &Member) -> BTreeSet<usize> {
        (0..owners.len()).filter(|&shard| owners[shard] == member.id).collect()
    }

    fn assert_even(owners: &[u64], members: &[Member]) {
        let shares: BTreeSet<_> = members.iter().map(|member| share(owners, member).len()).collect();
        assert!(shares.last().unwrap() - shares.first().unwrap() <= 1, "{shares:?}");
    }

    fn moved(before: &[u64], after: &[u64]) -> Vec<usize> {
        (0..before.len()).filter(|&shard| before[shard] != after[shard]).collect()
    }

    #[test]
    fn scores_and_plans_never_change() {
        // The first outputs of SplitMix64 for the seed 0.
        assert_eq!([score(0, 0), score(0, 1)], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
        let member = |id, count, failed: &[usize]| Member { id, count, failed: failed.iter().copied().collect() };
        let plan = |members: &[Member]| owners(members).iter().map(u64::to_string).collect::<String>();
        let plans = [
            plan(&[member(1, 16, &[]), member(2, 16, &[]), member(3, 16, &[])]),
            plan(&[member(1, 8, &[]), member(2, 16, &[]), member(3, 12, &[])]),
            plan(&[member(1, 16, &Vec::from_iter(0..16)), member(2, 16, &[0, 1, 2, 3]), member(3, 16, &[0, 5])]),
        ];
        assert_eq!(plans, ["3323323121221311", "3113211133332222", "3333323222223332"]);
    }

    #[test]
    fn shares_are_even_and_a_join_or_a_leave_moves_few_more_shards_than_it_must() {
        for (count, replicas) in [(1, 3), (5, 12), (64, 2), (64, 4), (64, 8), (64, 12), (1_000, 12)] {
            let seeds = if count > 64 { 3 } else { 50 };
            let mut needless = 0;
            for seed in 0..seeds {
                let mut members = fleet(seed as u64, &vec![count; replicas]);
                let before = owners(&members);
                assert_even(&before, &members);
                let gone = members.remove(seed % replicas);
                let after = owners(&members);
                assert_even(&after, &members);
                needless += moved(&before, &after).len() - share(&before, &gone).len();
            }
            assert!(needless <= seeds * (5 + count / 50), "{count} on {replicas}: {needless} in {seeds} changes");
        }
    }

    #[test]
    fn each_shard_goes_to_a_member_that_knows_it() {
        for (counts, shares) in [([64, 64, 96], [32, 32, 32]), ([8, 8, 64], [4, 4, 56]), ([1, 64, 64], [1, 31, 32])] {
            for seed in 0..20 {
                let members = fleet(seed, &counts);
                let owners = owners(&members);
                assert!(members.iter().all(|member| share(&owners, member).iter().all(|&one| one < member.count)));
                let mut found: Vec<_> = members.iter().map(|member| share(&owners, member).len()).collect();
                found.sort_unstable();
                assert_eq!(found, shares);
            }
        }
    }

    #[test]
    fn shards_of_broken_members_are_spread_evenly_and_no_other_shard_moves() {
        for (seed, broken) in (0..40).zip([1, 2].into_iter().cycle()) {
            let mut members = fleet(seed, &[64; 5]);
            let before = owners(&members);
            for member in &mut members[..broken] {
                member.failed = share(&before, member);
            }
            let after = owners(&members);
            assert_even(&after, &members[broken..]);
            assert!(members[..broken].iter().all(|member| share(&after, member).is_empty()));
            assert_eq!(moved(&before, &after).len(), members.iter().map(|member| member.failed.len()).sum::<usize>());
        }
    }

    #[test]
    fn shard_that_fails_everywhere_visits_each_member_and_moves_no_other() {
        for (seed, has_broken_member) in (0..40).zip([false, true].into_iter().cycle()) {
            let mut members = fleet(seed, &[64; 4]);
            if has_broken_member {
                members[0].failed = share(&owners(&members), &members[0]);
            }
            let first = owners(&members);
            let poisoned = (0..64).find(|&shard| members[0].accepts(shard)).unwrap();
            for _ in 0..members.len() {
                let owner = owners(&members)[poisoned];
                assert!(members.iter_mut().find(|member| member.id == owner).unwrap().failed.insert(poisoned));
                assert!(moved(&first, &owners(&members)).iter().all(|&shard| shard == poisoned));
            }
            assert_eq!(owners(&members), first);
        }
    }
}
