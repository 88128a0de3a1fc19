# Health checks for Postgres and Coordinator resources, as a patch for Argo CD's ConfigMap argocd-cm.
# See docs/kubernetes.md.
data:
  resource.customizations.health.regent.example.org_Postgres: &check |
    local status = obj.status or {}
    if status.observedGeneration ~= obj.metadata.generation then
      return { status = "Progressing", message = "the operator has not seen this generation" }
    end
    local conditions = {}
    for _, condition in ipairs(status.conditions or {}) do
      conditions[condition.type] = condition
    end

    -- With a single instance, the missing standby is intended.
    if obj.spec.instances == 1 then
      conditions.Protected = { status = "True" }
    end

    -- A service that follows an external primary, or is stopped, is not expected to accept writes.
    local ready = conditions.Ready or {}
    if ready.reason == "Following" or ready.reason == "Stopped" then
      conditions.Ready = { status = "True", message = ready.message }
      conditions.Protected, conditions.BackedUp = nil, nil
    end

    -- Each row is a condition, its status and the resulting health. The first matching row applies.
    local rows = {
      { "Stalled", "True", "Degraded" },
      { "ApprovalNeeded", "True", "Degraded" },
      { "Reconciling", "True", "Progressing" },
      { "Ready", "False", "Degraded" },
      { "Protected", "False", "Degraded" },
      { "BackedUp", "False", "Degraded" },
      { "Ready", "Unknown", "Unknown" },
      { "Protected", "Unknown", "Unknown" },
      { "Ready", "True", "Healthy" },
    }
    for _, row in ipairs(rows) do
      local condition, health = conditions[row[1]], row[3]
      -- A paused resource makes no progress, and a pause must not hide an outage.
      if condition and condition.status == row[2] and not (obj.spec.paused and health == "Progressing") then
        if obj.spec.paused and health == "Healthy" then
          return { status = "Suspended", message = "spec.paused is set" }
        end
        if obj.spec.stopped and health == "Healthy" then
          return { status = "Suspended", message = "spec.stopped is set" }
        end
        if condition.reason == "NoBackup" then
          health = "Progressing"
        end
        return { status = health, message = condition.message }
      end
    end
    return { status = "Unknown", message = "the status has no condition Ready" }
  resource.customizations.health.regent.example.org_Coordinator: *check
