//! Checks of replicas and of scheduling during a run, for properties that the history does not show.

pub(crate) mod agreement;

pub(crate) mod breakers;

pub(crate) mod group_model;

pub(crate) mod entries;

pub(crate) mod keyed_state;

pub(crate) mod asks;

pub(crate) mod jobs;

pub(crate) mod leaders;

pub(crate) mod healing;

pub(crate) mod limits;

pub(crate) mod progress;

pub(crate) mod steps;

pub(crate) use agreement::Agreement;
pub(crate) use leaders::Leaders;
pub(crate) use steps::Steps;
