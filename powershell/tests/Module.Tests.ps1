# Tests the module against a cluster of two nodes that has the running VMs web-1 and web-2, and one backup repository.
# tests/cluster/tests/powershell.rs sets that up. An administrator's token is in BELLWETHER_TOKEN.
param(
    [Parameter(Mandatory)] [string] $Server,
    # An address on which nothing listens.
    [Parameter(Mandatory)] [string] $DeadServer,
    [Parameter(Mandatory)] [string] $CaFile,
    # An image that boots.
    [Parameter(Mandatory)] [string] $Image,
    # A kernel to boot instead, where the CPU is emulated.
    [string] $Kernel
)
. "$PSScriptRoot/Common.ps1"
$scratch = [IO.Directory]::CreateTempSubdirectory('bellwether-').FullName

# -WhatIf writes to the host, which only a transcript captures.
function Get-HostText([scriptblock] $Body) {
    $null = Start-Transcript "$scratch/transcript" -UseMinimalHeader
    try { $null = & $Body } finally { $null = Stop-Transcript }
    Get-Content "$scratch/transcript" -Raw
}

function Connect-Admin { Connect-Bellwether $DeadServer, $Server -Token $env:BELLWETHER_TOKEN -CaFile $CaFile }

Test-Case 'every command has an example, and every change has -WhatIf' {
    $commands = Get-Command -Module Bellwether
    Assert-Equal $commands.Count (Import-PowerShellDataFile "$PSScriptRoot/../Bellwether/Bellwether.psd1").FunctionsToExport.Count
    foreach ($command in $commands) {
        Assert-Match ($command.ScriptBlock.Ast.GetHelpContent().Examples -join ' ') ($command.Name + '\b')
        Assert-Equal $command.Parameters.ContainsKey('WhatIf') ($command.Verb -notin 'Get', 'Wait', 'Connect')
    }
}

Test-Case 'a connection needs a trusted certificate and a valid token' {
    Assert-Failure not_connected { Get-BwVM }
    $request = [Security.Cryptography.X509Certificates.CertificateRequest]::new('CN=other', [Security.Cryptography.ECDsa]::Create(), 'SHA256')
    Set-Content "$scratch/other.pem" $request.CreateSelfSigned([datetime]::Now.AddDays(-1), [datetime]::Now.AddDays(1)).ExportCertificatePem()
    Assert-Failure untrusted { Connect-Bellwether $Server -Token $env:BELLWETHER_TOKEN -CaFile "$scratch/other.pem" }
    Assert-Failure untrusted { Connect-Bellwether $Server -Token $env:BELLWETHER_TOKEN }
    Assert-Failure invalid_argument { Connect-Bellwether ($Server -replace '^https', 'http') -Token $env:BELLWETHER_TOKEN }
    Assert-Failure unreachable { Connect-Bellwether $DeadServer -Token $env:BELLWETHER_TOKEN -CaFile $CaFile -RetrySec 0 }
    Assert-Failure unauthenticated { Connect-Bellwether $Server -Token bwt_wrong -CaFile $CaFile }
    Assert-Equal (Connect-Bellwether $Server -Token $env:BELLWETHER_TOKEN -SkipCertificateCheck).Kind token
}

Test-Case 'the next controller is used when one is down' { Assert-Equal (Connect-Admin).Server $Server }

Test-Case 'objects, wildcards, filters and pages' {
    Assert-Equal (Get-BwVM).Name 'web-1 web-2'
    Assert-Equal (Get-BwVM *-2, web-2).Name web-2
    Assert-Equal (Get-BwVM nothing-*) ''
    Assert-Equal (Get-BwVM web-1 -State stopped) ''
    Assert-Equal (Get-BwVM web-1 -State running).PSObject.TypeNames[0] Bellwether.VM
    Assert-Match (Get-BwVM web-1 | Out-String -Width 120) 'web-1\s+running\s+node\d\s+1\s+64'
    Assert-Equal (Invoke-BwApi /vms -Query @{ page_size = 1 } -List vms).spec.name 'web-1 web-2'
    Assert-Equal (Get-BwNode n*).Name 'node1 node2'
    Assert-Equal (Get-BwCluster).VMsRunning 2
    Assert-Equal @(Get-BwReplication).Count 0
}

Test-Case 'a name stays a name, and one failure does not stop the rest' {
    Assert-Failure not_found { Get-BwVM 'web-1/usage' }
    Assert-Failure not_found { Get-BwVM 'web-1#x' }
    Assert-Failure invalid_argument { Get-BwVM '..' }
    Assert-Equal (Get-BwVM missing, web-1 -ErrorAction SilentlyContinue).Name web-1
}

Test-Case '-WhatIf shows the plan and changes nothing' {
    $before, $tasks = (Get-BwVM web-1), @(Get-BwTask -All).Count
    Assert-Match (Get-HostText { $before | Move-BwVM -WhatIf }) "Migrate web-1 from $($before.Node) to node\d.*downtime"
    Assert-Match (Get-HostText { Suspend-BwNode $before.Node -Drain -WhatIf }) 'web-1 migrates to node\d'
    foreach ($verb in 'Start', 'Stop', 'Restart', 'Suspend', 'Resume', 'Save', 'Checkpoint', 'Backup', 'Remove') { & "$verb-BwVM" web-1 -WhatIf }
    Set-BwVM web-1 -NewName other -WhatIf
    New-BwVM other -Image $Image -WhatIf
    Export-BwVM web-1 $scratch -WhatIf
    Import-BwVM $CaFile -WhatIf
    Invoke-BwApi /vms/web-1/stop -Method POST -WhatIf
    & { [CmdletBinding(SupportsShouldProcess)] param() Stop-BwVM web-1 -TurnOff; Move-BwVM web-2 } -WhatIf
    Assert-Equal (Get-BwVM -State running).Name 'web-1 web-2'
    Assert-Equal @(Get-BwVM).Count 2
    Assert-Equal @(Get-BwTask -All).Count $tasks
}

Test-Case 'a pipeline empties a node' {
    $tasks = @(Get-BwVM | Where-Object Node -NE node1 | Move-BwVM -Node node1 -NoWait | Wait-BwTask)
    Assert-Equal ($tasks | Where-Object Outcome -NE done) ''
    Assert-Equal (Get-BwVM -Node node1).Name 'web-1 web-2'
    Get-BwVM | Where-Object Node -eq node1 | Move-BwVM
    Assert-Equal (Get-BwVM).Node 'node2 node2'
    $task = Get-BwTask -All -VMName web-2 | Sort-Object Id | Select-Object -Last 1
    Assert-Equal ($task.Kind, $task.Destination, ($task.Ended -is [datetime])) 'migrate node2 True'
    Assert-Equal (Get-BwEvent -VMName web-2 -Last 1).VM web-2
}

Test-Case 'drain and resume' {
    Assert-Failure failed_precondition { Suspend-BwNode node2 }
    Assert-Equal (Get-BwNode node2 | Suspend-BwNode -Drain -PassThru -TimeoutSec 120).Phase maintenance
    Assert-Equal (Get-BwVM).Node 'node1 node1'
    Assert-Equal (Resume-BwNode node2 -PassThru).Phase online
}

Test-Case 'pause, save, checkpoint and backup' {
    Assert-Equal (Suspend-BwVM web-1 -PassThru).State paused
    Assert-Equal (Resume-BwVM web-1 -PassThru).State running
    Assert-Equal (Save-BwVM web-1 -PassThru).State saved
    Assert-Equal (Start-BwVM web-1 -PassThru).State running
    Assert-Equal (Checkpoint-BwVM web-1 first -PassThru).Checkpoints.Name first
    Assert-Failure failed_precondition { Remove-BwVM web-1 -Confirm:$false }
    Assert-Equal (Get-BwVM web-1).Checkpoints.Name first
    $backup = Backup-BwVM web-2
    Assert-Equal $backup.VM web-2
    Assert-Equal (Get-BwVM web-2 | Get-BwBackup).Id $backup.Id
    Assert-Equal (Get-BwBackup web-1) ''
    $renamed = Get-BwVM web-2
    $renamed.Name = 'web-1'
    Assert-Equal ($renamed | Get-BwBackup).Id $backup.Id
}

Test-Case 'the life of a VM' {
    Assert-Failure invalid_argument { New-BwVM app -Image $Image -Memory 64 }
    $boot = if ($Kernel) { @{ Kernel = $Kernel } } else { @{} }
    $vm = New-BwVM app -Image $Image @boot -Memory 64MB -Tag @{ tier = 'test' } -Start
    Assert-Equal ($vm.State, $vm.MemoryMiB, $vm.Tags.tier) 'running 64 test'
    Assert-Equal (($vm | Restart-BwVM -TurnOff -PassThru).Epoch -gt $vm.Epoch) $true
    Assert-Equal (Get-BwVM -Tag tier=test | Stop-BwVM -TurnOff -PassThru).State stopped
    $vm = $vm | Set-BwVM -NewName app-2 -Memory 128MB -Description 'a "b" & ü' -RemoveTag tier -PassThru
    Assert-Equal ($vm.Name, $vm.MemoryMiB, $vm.Description, $vm.Tags.Count) 'app-2 128 a "b" & ü 0'
    Assert-Equal ($vm | Checkpoint-BwVM -PassThru).Checkpoints.DisksOnly $true
    Assert-Failure failed_precondition { $vm | Remove-BwVM -DeleteDisks -Confirm:$false }
    Assert-Failure not_found { Remove-BwVMCheckpoint app-2 missing -Confirm:$false }
    $vm | Remove-BwVMCheckpoint -CheckpointName * -Confirm:$false
    $vm | Remove-BwVM -DeleteDisks -Confirm:$false
    Assert-Equal (Get-BwVM app*) ''
    Assert-Equal (Invoke-BwApi /volumes -Query @{ kind = 'disk' } -List volumes | Where-Object name -Like app*) ''
}

Test-Case '-Detach returns the task, and Wait-BwTask its result' {
    $task = New-BwVM later -Image $Image -Memory 64MB -Detach
    Assert-Equal ($task.PSObject.TypeNames[0], $task.Operation) 'Bellwether.Task create'
    Assert-Equal ($task | Wait-BwTask -Result).VMId (Get-BwVM later).Id
    Assert-Equal (Checkpoint-BwVM later first -Detach | Wait-BwTask).Operation disk-checkpoint
    Assert-Equal (Backup-BwVM later -Detach | Wait-BwTask -Result).Backups.Id (Get-BwBackup later).Id
    Remove-BwVMCheckpoint later first -Confirm:$false
}

Test-Case 'a VM is exported and imported' {
    $file = Export-BwVM later $scratch
    Assert-Equal $file.Name later.ova
    Assert-Equal (Invoke-BwApi /volumes -Query @{ kind = 'export' } -List volumes) ''
    Assert-Failure already_exists { Export-BwVM later $scratch }
    Assert-Failure already_exists { $file | Import-BwVM }
    if ($Kernel) {
        # An imported VM boots through firmware, which the emulated KVM cannot run.
        $vm = $file | Import-BwVM -Name copy -Memory 128MB
        Assert-Equal ($vm.Name, $vm.State, $vm.MemoryMiB) 'copy stopped 128'
    } else {
        $vm = $file | Import-BwVM -Name copy -Memory 128MB -Start
        Assert-Equal ($vm.Name, $vm.State, $vm.MemoryMiB) 'copy running 128'
        Assert-Equal (Restart-BwVM copy -TurnOff -NoWait | Wait-BwTask).Operation reboot
        Stop-BwVM copy -TurnOff
    }
    Remove-BwVM later, copy -DeleteDisks -Confirm:$false
    Assert-Equal (Get-BwVM).Name 'web-1 web-2'
}

Test-Case 'a viewer logs in with a password, and cannot change anything' {
    $created = Invoke-BwApi /users -Method POST -Body @{ name = 'vera'; role = 'viewer' }
    $credential = [pscredential]::new('vera', [Net.NetworkCredential]::new('', $created.password).SecurePassword)
    Assert-Equal (Connect-Bellwether $Server -Credential $credential -CaFile $CaFile).Name vera
    Assert-Failure permission_denied { Stop-BwVM web-1 -TurnOff }
    Assert-Equal (Get-BwVM web-1).State running
    Disconnect-Bellwether
    Assert-Failure not_connected { Get-BwVM }
}

Remove-Item $scratch -Recurse
& "$PSScriptRoot/Work.Tests.ps1"
exit ($script:failed + $LASTEXITCODE)
