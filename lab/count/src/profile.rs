//! Reads a profile in Callgrind's format, written with `--compress-strings=no` and `--compress-pos=no`.
//!
//! A line of numbers holds a source line and the function's own costs. After `calls=`, such a line holds the
//! inclusive costs of those calls instead.

use crate::Error;
use crate::figures::Figures;

const ALLOCATORS: [&str; 5] = ["malloc", "calloc", "realloc", "posix_memalign", "aligned_alloc"];

/// The function of `preload.c` in which a thread waits for its turn. Its costs are not the library's.
const WAITING: &str = "count_wait_for_work";

/// The names of the instructions, the system calls and the atomic operations.
const EVENTS: [&str; 3] = ["Ir", "sysCount", "Ge"];

/// Returns the costs of one call, for a profile of `calls` calls.
pub(crate) fn parse(profile: &str, calls: u64) -> Result<Figures, Error> {
    let columns = columns(profile)?;
    let mut events = [0; EVENTS.len()];
    let mut allocations = 0;
    let mut clock_reads = 0;

    let mut caller = "";
    let mut callee = "";
    let mut lines = profile.lines();
    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            caller = function(name);
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = function(name);
        } else if let Some(call) = line.strip_prefix("calls=") {
            let count = number(call, 0)?;
            let inclusive = lines.next().ok_or("the profile ends within a call")?;
            if callee == WAITING {
                for (sum, column) in events.iter_mut().zip(columns) {
                    *sum -= number(inclusive, column)?;
                }
            } else if callee == "clock_gettime" {
                clock_reads += count;
            } else if ALLOCATORS.contains(&callee) && !ALLOCATORS.contains(&caller) {
                allocations += count;
            }
        } else if line.starts_with(|first: char| first.is_ascii_digit()) {
            for (sum, column) in events.iter_mut().zip(columns) {
                *sum += number(line, column)?;
            }
        }
    }

    // Each process allocates and reads the clock, so a zero means that the names above are wrong on this system.
    if allocations == 0 || clock_reads == 0 {
        return Err("the profile has no call of malloc or of clock_gettime".into());
    }
    let per_call = |total: i64| total as f64 / calls as f64;
    let [instructions, system_calls, atomics] = events.map(per_call);
    Ok(Figures {
        instructions,
        allocations: per_call(allocations),
        system_calls,
        atomics,
        clock_reads: per_call(clock_reads),
    })
}

/// Returns the position of each of the `EVENTS` in a line of costs.
fn columns(profile: &str) -> Result<[usize; EVENTS.len()], Error> {
    let names = profile.lines().find_map(|line| line.strip_prefix("events:")).unwrap_or_default();
    let mut columns = [0; EVENTS.len()];
    for (column, event) in columns.iter_mut().zip(EVENTS) {
        let index = names.split_whitespace().position(|name| name == event);
        *column = 1 + index.ok_or(format!("the profile lacks the event {event}"))?;
    }
    Ok(columns)
}

/// Removes the symbol version and the depth of recursion, as in `malloc@@GLIBC_2.2.5` and `malloc'2`.
fn function(name: &str) -> &str {
    name.split(['@', '\'']).next().unwrap_or(name)
}

/// Callgrind omits the zeros at the end of a line.
fn number(line: &str, column: usize) -> Result<i64, Error> {
    let text = line.split_whitespace().nth(column).unwrap_or("0");
    text.parse().map_err(|_| format!("the profile has an invalid line: {line:?}").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "\
positions: line
events: Ir Ge sysCount sysTime
summary: 9999

fn=main
10 100 6
cfn=malloc
calls=3 20
11 60
cfn=realloc@@GLIBC_2.2.5
calls=1 30
12 30
cfn=clock_gettime
calls=10 0
13 50
cfn=epoll_wait
calls=2 0
14 540 4 9 77

fn=realloc@@GLIBC_2.2.5
30 10
cfn=malloc
calls=1 20
31 20

fn=malloc
20 80

fn=clock_gettime
0 50

fn=epoll_wait
0 40 0 2 7
cfn=count_wait_for_work
calls=2 0
0 500 4 7 70

fn=count_wait_for_work
0 500 4 7 70

totals: 780 10 9 77
";

    #[test]
    fn profile_counts_each_cost_once_and_omits_the_waiting() {
        let expected = Figures {
            instructions: 140.0,
            allocations: 2.0,
            system_calls: 1.0,
            atomics: 3.0,
            clock_reads: 5.0,
        };
        assert_eq!(parse(PROFILE, 2).unwrap(), expected);
    }

    #[test]
    fn profile_that_cannot_be_counted_is_an_error() {
        let error = |profile: &str| parse(profile, 2).unwrap_err().to_string();
        assert_eq!(error(""), "the profile lacks the event Ir");
        assert_eq!(error(&PROFILE.replace("sysCount", "other")), "the profile lacks the event sysCount");
        assert_eq!(error(&PROFILE.replace("20 80", "20 *")), "the profile has an invalid line: \"20 *\"");
        assert_eq!(error(&format!("{PROFILE}calls=1 0")), "the profile ends within a call");
        assert!(error(&PROFILE.replace("alloc", "other")).contains("no call of malloc"));
    }
}
