//! Reads the memory limit of the process's container, and its count of OOM kills.

use std::path::{Path, PathBuf};

/// Version 1 reports the absence of a limit as a number near `i64::MAX`.
const UNLIMITED: u64 = 1 << 62;

/// The lowest limit, in bytes, of this process's control group and its ancestors.
pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(read_file)
}

/// How many processes of this control group the kernel has killed for lack of memory; 0 if unknown.
pub(crate) fn oom_kills() -> u64 {
    nearest_oom_kills(read_file).unwrap_or(0)
}

fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn lowest_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limits = files(&read, "memory.limit_in_bytes", "memory.max")?;
    let limits = limits.iter().filter_map(|file| {
        // Version 1 also reports the ancestors that are not mounted, such as an ECS task.
        let statistics = read(&file.with_file_name("memory.stat")).unwrap_or_default();
        let inherited = field(&statistics, "hierarchical_memory_limit");
        inherited.or_else(|| read(file)?.trim().parse().ok())
    });
    limits.filter(|limit| *limit < UNLIMITED).min()
}

fn nearest_oom_kills(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let files = files(&read, "memory.oom_control", "memory.events")?;
    field(&files.iter().find_map(|file| read(file))?, "oom_kill")
}

fn field(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// The paths of a file of the memory controller, by its names in versions 1 and 2: in this
/// process's control group first, and then in its visible ancestors.
fn files(read: impl Fn(&Path) -> Option<String>, v1: &str, v2: &str) -> Option<Vec<PathBuf>> {
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let mounts = read(Path::new("/proc/self/mountinfo"))?;
    let files_of_mount = |line: &str| {
        let (mount, filesystem) = line.split_once(" - ")?;
        let (controller, file) = match filesystem.split(' ').next()? {
            "cgroup2" => ("", v2),
            "cgroup" => ("memory", v1),
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (names, group) = line.split_once(':')?.1.split_once(':')?;
            names
                .split(',')
                .any(|name| name == controller)
                .then_some(group)
        })?;
        let mut fields = mount.split(' ').skip(3).map(Path::new);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        // A container often has only its own part of the hierarchy mounted.
        let group = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        let path = |group| mount_point.join(group).join(file);
        Some(Vec::from_iter(group.ancestors().map(path)))
    };
    Some(
        mounts
            .lines()
            .filter_map(files_of_mount)
            .flatten()
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::listeners::request_memory_within;
    use crate::config::store::embedded_memory_within;

    #[test]
    fn default_fits_the_container() {
        for (limit, default) in [
            (1 << 20, Some("16MiB")),
            (512 << 20, Some("128MiB")),
            (1 << 30, None),
        ] {
            assert_eq!(request_memory_within(limit).as_deref(), default);
        }
    }

    #[test]
    fn store_fits_beside_the_requests() {
        for (container, requests, store) in [
            (16, 16, 4),
            (64, 16, 8),
            (256, 64, 48),
            (256, 16, 96),
            (256, 512, 32),
            (4096, 256, 1776),
        ] {
            let derived = embedded_memory_within(container << 20, requests << 20);
            assert_eq!(derived, store << 20, "{container} MiB");
        }
    }

    #[test]
    fn lowest_limit_of_all_ancestors_and_own_kills() {
        for (groups, mount, limit, kills) in [
            ("0::/", "/ /v2 rw - cgroup2", None, None),
            ("0::/", "/ /v2/pod/app rw - cgroup2", Some(900), Some(2)),
            (
                "0::/pod/app",
                "/ /v2 rw shared:4 - cgroup2",
                Some(500),
                Some(2),
            ),
            (
                "5:cpu:/\n4:memory:/app\n0::/",
                "/ /v1 rw - cgroup",
                Some(300),
                Some(3),
            ),
            (
                "4:cpu,memory:/docker/a",
                "/docker/a /v1 ro - cgroup",
                Some(700),
                None,
            ),
            (
                "4:memory:/docker/a/app",
                "/docker/a /v1 ro - cgroup",
                Some(300),
                Some(3),
            ),
            ("4:memory:/", "/ /unlimited rw - cgroup", None, None),
            ("4:memory:/t/a", "/t/a /ecs ro - cgroup", Some(200), None),
            ("0::/pod", "/ /v2 rw - tmpfs", None, None),
        ] {
            let mounts = format!("40 36 0:36 {mount} none rw\n");
            let read = |path: &Path| {
                Some(String::from(match path.to_str()? {
                    "/proc/self/cgroup" => groups,
                    "/proc/self/mountinfo" => &mounts,
                    "/v2/memory.max" => "max\n",
                    "/v2/pod/memory.max" => "500\n",
                    "/v2/pod/memory.events" => "oom 9\noom_kill 8\n",
                    "/v2/pod/app/memory.max" => "900\n",
                    "/v2/pod/app/memory.events" => "oom 5\noom_kill 2\noom_group_kill 0\n",
                    "/v1/memory.limit_in_bytes" => "700\n",
                    "/v1/app/memory.limit_in_bytes" => "300\n",
                    "/v1/app/memory.oom_control" => "oom_kill_disable 0\noom_kill 3\n",
                    "/unlimited/memory.limit_in_bytes" => "9223372036854771712\n",
                    "/unlimited/memory.stat" => "hierarchical_memory_limit 9223372036854771712\n",
                    "/ecs/memory.limit_in_bytes" => "9223372036854771712\n",
                    "/ecs/memory.stat" => "rss 7\nhierarchical_memory_limit 200\n",
                    _ => return None,
                }))
            };
            let found = (lowest_limit(read), nearest_oom_kills(read));
            assert_eq!(found, (limit, kills), "{groups} on {mount}");
        }
    }
}
