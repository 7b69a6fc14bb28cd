//! Converts the tracer's record of a type to a [`Shape`].

use super::{Branch, BranchState, Choice, ChoiceKind, FILLED_BRANCH, Mode, Names, Position, Recorded};
use crate::wire::schema::{ALIAS_SEPARATOR, Label, Scalar, Shape};

/// Maximum number of hidden elements that a tuple lists. serde's longest array has this length.
const MAX_HIDDEN: usize = 32;

impl Position {
    pub(super) fn shape(&self, mode: Mode) -> Shape {
        match (&self.recorded, mode) {
            (_, Mode::Complete) if self.has_varied => Shape::HIDDEN,
            (_, Mode::Baseline) if self.has_varied => Shape::Unknown,
            (Recorded::Unvisited, _) | (Recorded::Recursion { .. }, Mode::Baseline) => Shape::Unknown,
            (Recorded::Recursion { target, .. }, Mode::Complete) => Shape::Sealed(*target),
            (Recorded::Scalar { scalar, .. }, _) => Shape::Scalar(*scalar),
            (Recorded::Choice(choice), _) => choice.shape(mode),
            (Recorded::Json { names, inner }, _) => {
                let parts = [Shape::Scalar(Scalar::Char), Shape::Json(inner.shape(mode).into())];
                Shape::Fields(names.iter().map(|name| Label::from(*name)).zip(parts).collect())
            }
            (Recorded::Fields { names, max_count, fields }, _) => {
                let mut parts: Vec<_> = fields.iter().map(|field| field.shape(mode)).collect();
                let ends_early = names.groups.is_empty() && fields.last().is_some_and(|last| last.has_failed);
                if mode == Mode::Complete && ends_early {
                    parts.resize(parts.len().max(MAX_HIDDEN).min(*max_count), Shape::HIDDEN);
                }
                Shape::Fields(names.label(parts))
            }
        }
    }
}

impl Choice {
    fn shape(&self, mode: Mode) -> Shape {
        let element = || self.branches[FILLED_BRANCH].content.shape(mode).into();
        let variant = |branch: &Branch| match (branch.state, mode) {
            (BranchState::Untried, Mode::Complete) => Some(Shape::HIDDEN),
            _ => branch.exists.then(|| branch.content.shape(mode)),
        };

        match self.kind {
            ChoiceKind::Optional => Shape::Optional(element()),
            ChoiceKind::List => Shape::List(element()),
            ChoiceKind::Variants => {
                let mut variants: Vec<_> = self.branches.iter().filter_map(variant).collect();
                if !self.names.groups.is_empty() {
                    // With `#[serde(other)]`, an enum accepts any index.
                    variants.truncate(self.names.groups.len());
                }
                Shape::Variants(self.names.label(variants))
            }
        }
    }
}

impl Names {
    /// Gives each part its names. The parts stay unnamed if the names cannot be matched to them.
    fn label(&self, parts: Vec<Shape>) -> Vec<(Label, Shape)> {
        let has_aliases = self.all.len() != parts.len();
        let label = |index: usize| match self.groups.get(index) {
            Some(group) => group.join(ALIAS_SEPARATOR).into(),
            None if has_aliases => Label::default(),
            None => self.all[index].into(),
        };
        parts.into_iter().enumerate().map(|(index, part)| (label(index), part)).collect()
    }
}
