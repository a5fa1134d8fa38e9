//! Integration tests of the ring: views, placement, quorums and changes of membership.

mod alterations;
mod changes;
mod datacenters;
mod levels;
mod member;
mod moves;
mod placement;
mod plan;
mod quorum;
mod rules;
mod tally;
mod token;
mod tolerance;
mod update;
mod view;
mod voters;
