//! When a replica counts as caught up.

use super::*;

fn is_caught_up(world: &World, idx: usize) -> bool {
    world.replica(idx).is_caught_up(world.now().mono)
}

#[test]
fn a_restarted_follower_is_caught_up_only_with_the_entries_that_it_has_missed() {
    let mut world = World::new(1, 3, &[1, 2, 3]);
    world.run_for(3_000 * MS);
    assert!((0..3).all(|idx| is_caught_up(&world, idx)));
    let leader = world.leader().unwrap();
    let follower = (leader + 1) % 3;
    world.crash(follower);
    world.turn(leader, Input::Propose(vec![create_topic(Token::new(1))]));
    world.run_for(1_000 * MS);
    let missed = world.replica(leader).status().commit;

    world.slow_sync_us = 200 * MS;
    world.start(follower);
    let deadline_us = world.now_us + 10_000 * MS;
    let mut has_followed_while_behind = false;
    while !is_caught_up(&world, follower) {
        assert!(world.now_us < deadline_us);
        has_followed_while_behind |= world.replica(follower).status().leader.is_some();
        world.run_for(100);
    }
    assert!(has_followed_while_behind, "knowing the leader is not enough");
    assert!(world.replica(follower).status().applied >= missed);
}
