//! Reads a crontab line by line.

use super::command::{self, Machine};
use super::encoding::{self, Encoding};
use super::options::{self, Heading};
use super::times::{self, Times};
use super::variables::{self, Variables};
use super::{BLANKS, CronJob, KEYS, Remark, pitfalls, shell};

const MOST_JOBS: usize = 10_000;
const MOST_VARIABLES: usize = 1_000;

#[derive(Default)]
pub(super) struct Lines {
    /// One job for each line.
    pub(super) jobs: Vec<CronJob>,
    pub(super) warnings: Vec<Remark>,
    pub(super) refusals: Vec<Remark>,
}

pub(super) fn read(bytes: &[u8], machine: &Machine) -> Lines {
    let (bytes, is_damaged) = encoding::without_utf_16(bytes);
    let mut reader = Reader {
        machine,
        is_damaged,
        lines: Lines::default(),
        variables: Variables::default(),
        above: None,
        unchecked_shell: None,
        jobs: 0,
        assignments: 0,
    };
    for (bytes, line) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        let mut warnings = Vec::new();
        let refusal = reader.read(bytes, line, &mut warnings).err();
        reader.lines.warnings.extend(warnings.into_iter().map(|text| Remark { line, text }));
        reader.lines.refusals.extend(refusal.map(|text| Remark { line, text }));
        if reader.jobs > MOST_JOBS || reader.assignments > MOST_VARIABLES {
            return reader.lines;
        }
    }
    if let Some(above) = reader.above.filter(|above| above.disabled_job.is_none()) {
        let text = "no job follows these options; put them above their job".to_owned();
        reader.lines.refusals.push(Remark { line: above.line, text });
    }
    reader.lines
}

struct Reader<'a> {
    machine: &'a Machine,
    /// Whether U+FFFD may stand for invalid UTF-16.
    is_damaged: bool,
    lines: Lines,
    variables: Variables,
    above: Option<Above>,
    /// The line that has set `SHELL`, until a job uses that shell.
    unchecked_shell: Option<usize>,
    /// How many lines of each kind have been read.
    jobs: usize,
    assignments: usize,
}

/// The `# dlock:` comments that wait for their job.
#[derive(Default)]
struct Above {
    line: usize,
    heading: Heading,
    has_gap: bool,
    /// The line of a job that is commented out below them.
    disabled_job: Option<usize>,
}

impl Reader<'_> {
    fn read(&mut self, bytes: &[u8], line: usize, warnings: &mut Vec<String>) -> Result<(), String> {
        let (text, encoding) = Encoding::decode(bytes);
        let text = text.trim_ascii();
        let is_plain_comment = text.starts_with('#') && options::in_comment(text).is_none();
        // Such a line would run another command than the one in the file, under another key.
        let is_lossy = self.is_damaged && text.contains(char::REPLACEMENT_CHARACTER);
        if text.contains('\0') || is_lossy && !is_plain_comment {
            return Err("the line is not valid text; save the file as UTF-8".to_owned());
        }
        if text.contains('\r') {
            return Err("the line contains a carriage return; end each line with LF or CRLF".to_owned());
        }
        if text.is_empty() {
            self.above.take_if(|above| above.disabled_job.is_some());
            self.above.iter_mut().for_each(|above| above.has_gap = true);
            Ok(())
        } else if text.starts_with('#') {
            self.read_comment(text, line)
        } else if let Some((name, value)) = variables::assignment(text)? {
            self.assignments += 1;
            if self.assignments > MOST_VARIABLES {
                return Err(format!(
                    "the file sets more than {MOST_VARIABLES} variables; move some to the environment"
                ));
            }
            variables::check(name, value, self.jobs > 0, warnings)?;
            self.variables.set(name, encoding.encode(value));
            if name == "SHELL" {
                self.unchecked_shell = Some(line);
            }
            Ok(())
        } else {
            self.read_job(text, encoding, line, warnings)
        }
    }

    fn read_comment(&mut self, comment: &str, line: usize) -> Result<(), String> {
        if let Some(words) = options::in_comment(comment) {
            self.above.take_if(|above| above.disabled_job.is_some());
            return self.above.get_or_insert_with(|| Above { line, ..Above::default() }).heading.add(words);
        }
        if let Some(above) = &mut self.above
            && times::read(comment.trim_start_matches(['#', ' ', '\t']), None, &mut Vec::new()).is_ok()
        {
            above.disabled_job = Some(line);
        }
        Ok(())
    }

    /// Only a job's line can check the shell, because `PATH` may follow `SHELL`. The first job checks the default one.
    fn check_shell(&mut self, job_line: usize) {
        if let Some(line) = self.unchecked_shell.take().or((self.jobs == 1).then_some(job_line))
            && let Some(text) = shell::warning(self.machine, &self.variables)
        {
            self.lines.warnings.push(Remark { line, text });
        }
    }

    fn read_job(
        &mut self,
        text: &str,
        encoding: Encoding,
        line: usize,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        let above = self.above.take().unwrap_or_default();
        self.jobs += 1;
        if self.jobs > MOST_JOBS {
            return Err(format!(
                "the file has more than {MOST_JOBS} jobs; split it, and give each part its own prefix"
            ));
        }
        let (times, rest) = times::read(text, self.variables.zone(), warnings)?;
        if let Some(disabled) = above.disabled_job {
            return Err(format!(
                "the options in line {} may belong to this job, or to the one in the comment in line {disabled}; move \
                 them directly above this job, or put an empty line above it",
                above.line
            ));
        }
        if above.has_gap {
            warnings.push(format!("the options in line {} apply to this job; put them directly above it", above.line));
        }
        let command = command::read(rest.trim_start_matches(BLANKS), encoding, warnings)?;
        self.machine.check_user_column(&command, &self.variables, warnings)?;
        self.check_shell(line);
        let Heading { name, options } = above.heading;
        let is_shared = !options.is_everywhere && matches!(times, Times::Schedule(_));
        if is_shared && name.is_none() {
            pitfalls::warn_of_changing_key(&command, warnings);
        }
        if is_shared {
            pitfalls::warn_of_final_filter(&command, warnings);
            pitfalls::warn_of_file_lock(&command, warnings);
        }
        pitfalls::warn_of_background_in_session(&command, warnings);
        let bytes = encoding.encode(&command);
        let name = name.unwrap_or_else(|| command::default_name(&command, bytes.as_encoded_bytes()));
        let (key, schedules) = match times {
            Times::Start if options.may_overlap || options.late.is_some() => {
                return Err("@reboot has no scheduled times; remove overlap and late from its options".to_owned());
            }
            // The same command often has a line with a schedule too.
            Times::Start => (format!("{KEYS}{name}@reboot"), Vec::new()),
            Times::Schedule(schedule) => (format!("{KEYS}{name}"), vec![schedule]),
            Times::Never => {
                warnings.push("the entry is skipped, because that day never occurs in that month".to_owned());
                return Ok(());
            }
        };
        self.lines.jobs.push(CronJob {
            key,
            line,
            schedules,
            command: bytes,
            variables: self.variables.clone(),
            options,
        });
        Ok(())
    }
}
