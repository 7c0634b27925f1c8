//! Reads the essence: everything that travels during the freeze.
//!
//! It consists of the state of all threads, the changes since the plan, and the few pages that the program will
//! certainly touch at once.

mod aio;
mod leaders;
mod tasks;

use crate::capture::freeze::Frozen;
use crate::capture::traits::Tunables;
use crate::capture::{Run, Source, demanded, mapped, mapped_descriptions, read_traits, relatives, shared};
use crate::identities::held;
use dunlin_process::confinement::landlock;
use dunlin_process::confinement::tasks::cannot_execute;
use dunlin_process::descriptors::met::Met;
use dunlin_process::error::CaptureError;
use dunlin_process::image::Essence;
use dunlin_process::memory::aio::rings;
use dunlin_process::memory::{ldt, protection};
use dunlin_process::namespaces::{CarriedKind, objects};
use dunlin_process::surroundings::Surroundings;
use dunlin_process::{parallel, steps};
use dunlin_sys::ipc::saved::{ObjectId, SavedObject};
use dunlin_sys::ipc::undo::SetAdjustments;
use dunlin_sys::procfs::ProcDir;
use std::fs::File;
use std::io;
use tasks::Tasks;

/// An essence, and the [stale](Source::stale) pages of a process whose memory was sent ahead.
type WithStale = (Essence, Option<Vec<Run>>);

/// How far a thread that traces nobody has come with the pages of an essence.
enum Attempt {
    Done(Box<Result<WithStale, CaptureError>>),
    NeedsTracer(Box<Essence>),
}

impl Source {
    /// Adds the pages to an essence. The plan has the present mappings and descriptors by now.
    fn add_pages(&mut self, mut essence: Essence) -> Result<WithStale, CaptureError> {
        let pages = self.search_pages(&essence.threads)?;
        essence.identities = self.subject().read();
        essence.held = held::read(self.host, &self.plan.image.files, &self.plan.numbering.held);
        if !self.plan.numbering.volumes.is_empty() {
            let remade = held::read_remade(self.host, &self.plan.image, &self.plan.numbering.held)?;
            essence.held.extend(remade);
        }
        (essence.file_pages, essence.file_pages_dropped, essence.guards) = (pages.changed, pages.dropped, pages.guards);
        essence.hot_pages = self.hot_pages(&essence.threads);
        self.shorten(&mut essence);
        let regions = self.is_sent_ahead().then(|| demanded(&self.plan));
        Ok((essence, regions.map(|it| self.stale(&it)).transpose()?))
    }
}

impl Frozen {
    /// Reads everything that travels during the freeze, of all processes of a move. Parents must come before their children.
    pub fn essences(
        all: &mut [Frozen],
        around: &Surroundings<'_>,
        met: &mut Met,
    ) -> Result<Vec<WithStale>, CaptureError> {
        let dirs = Vec::from_iter(all.iter().map(|it| it.source.dir.clone()));
        // No script of the questions changes these files.
        let survey = |dir: &ProcDir| io::Result::Ok((dir.bytes("maps")?, Tunables::read(dir)?));
        let (surveys, tasks) = parallel::map_beside(&dirs, survey, || Frozen::ask_all(all, around));
        let tasks = tasks?;
        steps::mark("reading /proc");
        let tunables = Frozen::side_by_side(all, surveys, |source, survey| {
            let (maps, tunables) = survey?;
            source.list_stopped(&maps)?;
            Ok(tunables)
        })?;
        for Frozen { source, .. } in &*all {
            around.note_mappings(source.host, source.latest_listing().iter().map(|it| &it.0));
        }
        steps::mark("lists of mappings");
        Source::glimpse_all(all.iter().map(|it| &it.source), met);
        // Nothing that is read of one process writes to the memory of another.
        let add_pages = |source: &mut Source, essence: Box<Essence>| {
            source
                .add_pages(*essence)
                .map_err(|error| error.of_process(&source.dir))
        };
        let try_pages = |(source, essence): (&mut Source, Box<Essence>)| match source.has_protected_pages() {
            true => Attempt::NeedsTracer(essence),
            false => Attempt::Done(Box::new(add_pages(source, essence))),
        };
        let each = all.iter_mut().zip(tasks).zip(tunables).rev();
        let (attempts, read) = parallel::map_fed(dirs.len(), try_pages, |add| -> Result<(), CaptureError> {
            for ((frozen, tasks), tunables) in each {
                let essence = frozen.read_essence(tasks, tunables, around, met);
                let essence = essence.map_err(|error| error.of_process(&frozen.source.dir))?;
                add((&mut frozen.source, Box::new(essence)));
            }
            Ok(())
        });
        read?;
        let complete = |(frozen, attempt): (&mut Frozen, Attempt)| match attempt {
            Attempt::Done(result) => *result,
            Attempt::NeedsTracer(essence) => add_pages(&mut frozen.source, essence),
        };
        let essences = all.iter_mut().zip(attempts.into_iter().rev()).map(complete);
        let mut essences = essences.collect::<Result<Vec<WithStale>, _>>()?;
        steps::mark("written pages");
        let found = mapped_descriptions::find(&Vec::from_iter(all.iter().map(|it| &it.source)));
        for ((essence, _), found) in essences.iter_mut().zip(found) {
            essence.mapped_descriptions = found;
        }
        Ok(essences)
    }

    /// Calls `work` for each process with its input, on all CPUs.
    fn side_by_side<T: Send, R: Send>(
        all: &mut [Frozen],
        inputs: impl IntoIterator<Item = T>,
        work: impl Fn(&mut Source, T) -> Result<R, CaptureError> + Sync,
    ) -> Result<Vec<R>, CaptureError> {
        let results = parallel::map(
            all.iter_mut().map(|it| &mut it.source).zip(inputs),
            |(source, input)| work(source, input).map_err(|error| error.of_process(&source.dir)),
        );
        results.into_iter().collect()
    }

    /// Each process of a move learns from those before it, by `met` and `around`.
    fn read_essence(
        &mut self,
        tasks: Tasks,
        tunables: Tunables,
        around: &Surroundings<'_>,
        met: &mut Met,
    ) -> Result<Essence, CaptureError> {
        let Tasks {
            images,
            process,
            lineage,
            signals,
            seccomp,
            aio,
            confined,
            clocks_ns,
        } = tasks;
        let host = self.source.host;
        let mut obstacles = Vec::new();
        obstacles.extend(confined.map(|tid| landlock::refused(self.source.pid, tid)));
        let space = self.source.changed_space(process.brk, around, &mut obstacles)?;
        let planned = rings(&self.source.plan.image.space.mappings);
        if space.as_ref().is_some_and(|now| rings(&now.mappings).ne(planned)) {
            return Err(CaptureError::Changed("it has made or destroyed an AIO context"));
        }
        obstacles.extend(self.source.unfit(&images, space.as_ref())?);
        obstacles.extend(around.labelled(self.source.pid, host, self.threads.iter().map(|t| t.thread.tid()))?);
        let (source, now) = (&self.source, space.as_ref().unwrap_or(&self.source.plan.image.space));
        shared::look(source.pid, now, around, &mut obstacles);
        let mut used_by_others = mapped::look((source.pid, &source.dir), now, &source.listing, around, &mut obstacles);
        steps::mark("mappings");
        // The process may have entered a sandbox since the plan.
        obstacles.extend(around.own_namespaces(&self.source.dir, &self.status)?);
        if around.have_mounts_changed() {
            return Err(CaptureError::Changed("its mounts have changed"));
        }
        if self.source.dir.link("ns/time")? != self.source.time_namespace {
            return Err(CaptureError::Changed("it has entered another time namespace"));
        }
        obstacles.extend(around.partner(self.source.pid, self.source.host));
        steps::mark("namespaces");
        let files = self.source.files_now(space.as_ref(), around, met, &mut obstacles)?;
        self.source.look_at_locks(around, &mut obstacles)?;
        let table = &self.source.plan.image.files;
        used_by_others.extend(mapped::mapped_by_others(&self.source.dir, table, around));
        obstacles.extend(
            files
                .as_ref()
                .and_then(|files| relatives::beside_sandbox(around, self.source.pid, &self.source.dir, files)),
        );
        steps::mark("descriptors");
        let (pid, dir) = (self.source.pid, &self.source.dir);
        let (planned, was_sandboxed) = (&self.source.plan.image.traits, self.source.plan.mounts.is_some());
        let traits = read_traits(
            pid,
            dir,
            &self.status,
            (&process, tunables),
            Some(planned),
            around,
            &mut obstacles,
        )?;
        if (&traits.namespaces, &traits.users, traits.for_children)
            != (&planned.namespaces, &planned.users, planned.for_children)
            || around.is_sandboxed(dir)? != was_sandboxed
        {
            return Err(CaptureError::Changed("its namespaces have changed"));
        }
        if traits.protection_keys != self.source.plan.image.traits.protection_keys {
            return Err(CaptureError::Changed("it has taken or freed a protection key"));
        }
        if traits.uids != planned.uids {
            obstacles.extend(cannot_execute(pid, &traits, dir.stat()?.flags));
        }
        let keyed = protection::read(pid, dir, traits.protection_keys, &self.source.listing, &mut obstacles)?;
        steps::mark("traits");
        if !obstacles.is_empty() {
            return Err(CaptureError::Obstacles(obstacles));
        }
        if let Some(space) = &space {
            self.source.plan.image.space = space.clone();
        }
        let (objects, adjustments) = self.own_objects(around, met)?;
        let (dir, plan) = (&self.source.dir, &self.source.plan);
        let shared = shared::read(dir, &plan.image.space, met)?;
        let segments = shared::read_segments(dir, &plan.image.space, &plan.segments, met)?;
        steps::mark("shared memory");
        Ok(Essence {
            identities: Vec::new(),
            held: Vec::new(),
            objects,
            adjustments,
            used_by_others,
            mapped_descriptions: Vec::new(),
            mapped_locks: self.source.mapped_locks.clone(),
            keyed,
            ldt: match dunlin_process::settings::PROCESS.has_segments(&traits.settings) {
                true => ldt::read(self.leader()?, &self.source.foothold.arena)?,
                false => Vec::new(),
            },
            lineage,
            traits,
            space,
            files,
            signals,
            seccomp,
            stopped_by: self.stopped_by,
            file_pages: Vec::new(),
            file_pages_dropped: Vec::new(),
            guards: Vec::new(),
            hot_pages: Vec::new(),
            file_edits: Vec::new(),
            hot_edits: Vec::new(),
            shared,
            segments,
            aio,
            threads: images,
            clocks_ns,
        })
    }

    /// See [`Essence::objects`] and [`Essence::adjustments`].
    fn own_objects(
        &self,
        around: &Surroundings<'_>,
        met: &mut Met,
    ) -> Result<(Vec<SavedObject>, Vec<SetAdjustments>), CaptureError> {
        let Some(own) = self.source.plan.image.traits.own(CarriedKind::Ipc) else {
            return Ok(Default::default());
        };
        let ids = around.own_objects(&self.source.dir)?;
        if ids.is_empty() {
            return Ok(Default::default());
        }
        let saved = match met.is_first_in(own) {
            true => objects::save(&File::open(CarriedKind::Ipc.path(&self.source.dir))?, &ids)?,
            false => Vec::new(),
        };
        let sets = ids.iter().filter_map(|id| match id {
            ObjectId::Semaphores(id) => Some(*id),
            ObjectId::Queue(_) => None,
        });
        let sets = Vec::from_iter(sets);
        Ok((saved, self.adjuster()?.permitted(&sets, |list| list.read(&sets))?))
    }
}
